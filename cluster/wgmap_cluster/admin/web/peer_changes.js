// The dialogs that change a peer. Each request sends the revision that the operator saw as
// If-Match, except a suspension: a tenant could delay it by changing its peer.
//
// The texts follow the table in state/life_cycle.py.

import { change, get, peerPath } from "./api.js";
import { ask, close, confirmations, field, outcome, tell, textInput } from "./dialogs.js";
import { facts, make, splitWords, words } from "./dom.js";
import { effects as cutPairs } from "./policy_changes.js";
import * as session from "./session.js";
import { isInSignedTenant, signingAdvice } from "./signing.js";

const MAX_REVOKE_ATTEMPTS = 10;
const CUT_OFF = "Connected agents drop its tunnels at once, and the others when they reconnect.";
const STEPS = {
  suspend: {
    verb: "Suspend",
    past: "suspended",
    effects: () => [CUT_OFF, "It keeps its name, its addresses and its key, and you can resume it."],
  },
  resume: {
    verb: "Resume",
    past: "resumed",
    effects: () => ["Its host can connect again, with the same name and addresses. It needs no new invitation."],
  },
  revoke: {
    verb: "Revoke",
    past: "revoked",
    isFinal: true,
    effects: () => [
      CUT_OFF,
      "Its key is blocked. This cannot be undone, and is meant for a host that was stolen or compromised.",
      "Its name and addresses become free for other hosts. Open invitations for its name are withdrawn.",
    ],
  },
  delete: {
    verb: "Delete",
    past: "deleted",
    isFinal: true,
    effects: (peer) =>
      peer.revoked
        ? ["It disappears from the list of peers. Its key stays blocked."]
        : [
            CUT_OFF,
            "Its settings are lost, and its name and addresses become free for other hosts. Open invitations for its name are withdrawn.",
            "Its key is not blocked: the host can join again with an invitation. If it was stolen, revoke it instead.",
          ],
  },
};

// The effects on peers without an agent, for which the texts above would be wrong.
const STEPS_OF_KIND = {
  device: {
    suspend: ["Its gateway drops it. It keeps its name, its addresses and its key, and you can resume it."],
    resume: ["It can connect again, with the same file."],
    revoke: ["Its gateway drops it, and its key is blocked. This cannot be undone. Its name and addresses become free."],
    delete: ["Its gateway drops it, and its name and addresses become free. If it was stolen, revoke it instead."],
  },
  group: {
    suspend: ["Its prefixes get no traffic, and its devices cannot connect, until you resume it."],
    resume: ["Its active member gets the traffic for its prefixes again."],
    revoke: ["It must have neither members nor devices. Its gateway key is blocked, and its name and prefixes become free."],
    delete: ["It must have neither members nor devices. Its name and prefixes become free."],
  },
};

function fullName(peer) {
  return session.seesSeveral ? `${peer.name} in tenant ${peer.tenant}` : peer.name;
}

// Return what identifies a peer whatever its settings are, or null for a group.
function identity(peer) {
  return peer.control_key ?? peer.device_key ?? peer.control_address;
}

// Revoke a peer even if it has changed meanwhile, but never another key under the same name.
async function revoke(peer) {
  let { revision } = peer;
  for (let attempt = 1; ; attempt++) {
    try {
      return await change("POST", peerPath(peer, "/revoke"), {}, revision);
    } catch (error) {
      if (error.status !== 412 || !identity(peer) || attempt === MAX_REVOKE_ATTEMPTS) throw error;
      const current = await get(peerPath(peer));
      if (identity(current) !== identity(peer)) throw error;
      revision = current.revision;
    }
  }
}

function send(action, peer) {
  if (action === "revoke") return revoke(peer);
  if (action === "delete") return change("DELETE", peerPath(peer), {}, peer.revision);
  return change("POST", peerPath(peer, `/${action}`), {}, action === "suspend" ? null : peer.revision);
}

// Ask whether to suspend, resume, revoke or delete a peer, and call `done` after the change.
export function confirm(action, peer, done) {
  const { verb, past, effects, isFinal = false } = STEPS[action];
  const texts = (!peer.revoked && STEPS_OF_KIND[peer.kind]?.[action]) || effects(peer);
  const renewal = isFinal && peer.signed ? signingAdvice("ending the certificate afterwards", "wgmap trust renew") : null;
  ask({
    title: `${verb} ${fullName(peer)}?`,
    parts: [...texts.map((text) => make("p", { class: "soft" }, text)), renewal],
    verb,
    isDangerous: isFinal,
    confirmation: isFinal ? peer.name : null,
    submit: async () => {
      const answer = await send(action, peer);
      tell(`${peer.name} is ${past}`, confirmations(answer), ...unconfirmedHosts(answer), ...answer.warnings.map((text) => outcome("warn", text)));
      done();
    },
  });
}

// Offer a peer's settings for editing, and call `done` with the changed peer.
export function edit(peer, done) {
  const name = textInput("name", { value: peer.name, required: true });
  const prefixes = make("textarea", { id: "prefixes", class: "mono", rows: 3, required: true, spellcheck: "false" }, peer.prefixes.join("\n"));
  const tags = textInput("tags", { value: peer.tags.join(" ") });
  const description = textInput("description", { value: peer.description, dir: "auto" });
  const group = textInput("group", { value: peer.group, placeholder: "none" });
  const offered = peer.offered_routes?.length ? ` It offers ${peer.offered_routes.join(", ")}.` : "";
  const hints = {
    host: `Its addresses, and the networks that it routes. A host routes only networks that it has offered, unless it joined with --managed-routes.${offered}`,
    group: "With a gateway key, its widest network of each family is the pool for devices.",
    device: "Its addresses, inside its gateway's pools, and the networks behind it. A new address must be written into its file too.",
  };
  const isSigned = isInSignedTenant(peer);
  for (const input of [name, prefixes, group]) input.disabled = isSigned;
  const command = `wgmap ${peer.kind === "group" ? "group" : "peer"} set ${peer.name}`;
  ask({
    title: `Edit ${fullName(peer)}`,
    parts: [
      isSigned ? signingAdvice("a new name, prefix, group or fence", command) : null,
      make("div", { class: "pair" }, field("Name", name), peer.kind === "host" ? field("Member of the group", group) : null),
      field("Description", description),
      field("Prefixes", prefixes, hints[peer.kind]),
      field("Tags", tags, "WORD or KEY=VALUE, with spaces between them."),
    ],
    verb: "Save",
    submit: async () => {
      const body = { name: name.value.trim(), description: description.value.trim(), prefixes: splitWords(prefixes.value), tags: splitWords(tags.value) };
      if (peer.kind === "host") body.group = group.value.trim();
      const diff = await change("POST", peerPath(peer, "/diff"), { tags: body.tags });
      const mayCut = diff.loss_count || diff.warnings.length || diff.unreachable_servers.length || diff.devices.total > diff.devices.examined;
      if (mayCut) confirmTags(peer, diff, () => save(peer, body, done));
      else await save(peer, body, done);
    },
  });
}

function confirmTags(peer, diff, submit) {
  ask({
    title: `Change the tags of ${fullName(peer)}?`,
    parts: [facts([["added", words(diff.added, "tag")], ["removed", words(diff.removed, "tag")]]), ...cutPairs(diff)],
    verb: "Save",
    isDangerous: true,
    submit,
  });
}

async function save(peer, body, done) {
  const answer = await change("PATCH", peerPath(peer), body, peer.revision);
  if (answer.warnings.length) tell(`${answer.peer.name} is saved`, ...answer.warnings.map((text) => outcome("warn", text)));
  else close();
  done(answer.peer);
}

function unconfirmedHosts({ name, unconfirmed_hosts: hosts = [] }) {
  if (hosts === null) return [outcome("warn", "Not every server has told which hosts had a tunnel.")];
  if (!hosts.length) return [];
  const names = hosts.map((host) => (host.reachable ? host.name : `${host.name} (offline)`));
  return [outcome("warn", `These hosts have not confirmed it, and may still have a tunnel to ${name}: ${names.join(", ")}.`)];
}
