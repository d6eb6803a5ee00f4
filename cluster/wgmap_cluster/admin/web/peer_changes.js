// The dialogs that change a peer. Each request sends the revision that the operator saw as
// If-Match, except a suspension: a tenant could delay it by changing its peer.
//
// The texts follow the table in state/life_cycle.py.

import { change, get, groupPath, peerPath } from "./api.js";
import { confirmations, outcome, tell, warnings } from "./dialogs.js";
import { facts, make, words } from "./dom.js";
import { checkbox, checkField, field, listInput, pair, textInput, untilField } from "./fields.js";
import { ask, askToEdit, DECLINED } from "./forms.js";
import { ownerField } from "./locks.js";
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
    title: `${verb} ${session.fullName(peer)}?`,
    parts: [...texts.map((text) => make("p", { class: "soft" }, text)), renewal],
    verb,
    isDangerous: isFinal,
    confirmation: isFinal ? peer.name : null,
    submit: async () => {
      const answer = await send(action, peer);
      tell(`${peer.name} is ${past}`, confirmations(answer), ...unconfirmedHosts(answer), ...warnings(answer.warnings));
      done();
    },
  });
}

const PREFIX_HINTS = {
  host: "Its addresses, and the networks that it routes. A host routes only networks that it has offered, unless it joined with --managed-routes.",
  group: "With a gateway key, its widest network of each family is the pool for devices.",
  device: "Its addresses, inside its gateway's pools, and the networks behind it. A new address must be written into its file too.",
};
const EXIT_HINTS = { host: "it forwards to the Internet", group: "it forwards to the Internet", device: "it may reach the Internet through its gateway" };

// Offer a peer's settings for editing, and call `done` with the changed peer. `load` fetches it again.
export function edit(peer, load, done) {
  const disabled = isInSignedTenant(peer);
  const prefixes = make("textarea", { id: "prefixes", name: "prefixes", "data-list": true, class: "mono", rows: 3, required: true, spellcheck: "false", disabled });
  const offered = peer.offered_routes?.length ? ` It offers ${peer.offered_routes.join(", ")}.` : "";
  const ofGroup = [
    field("Floating address", textInput("address", { placeholder: "none" })),
    field("Gateway's public key", textInput("gateway-key", { class: "mono", placeholder: "none", disabled }), "With another key, all its devices need new files."),
  ];
  const command = `wgmap ${peer.kind === "group" ? "group" : "peer"} set ${peer.name}`;
  askToEdit({
    title: `Edit ${session.fullName(peer)}`,
    parts: [
      disabled ? signingAdvice("a new name, prefix, group or fence", command) : null,
      pair(field("Name", textInput("name", { required: true, disabled })), peer.kind === "host" ? field("Member of the group", textInput("group", { placeholder: "none", disabled })) : null),
      field("Description", textInput("description", { dir: "auto" })),
      field("Prefixes", prefixes, PREFIX_HINTS[peer.kind] + offered),
      field("Tags", listInput("tags"), "WORD or KEY=VALUE, with spaces between them."),
      ...(peer.kind === "group" ? ofGroup : [peer.kind === "device" ? ownerField() : null, untilField()]),
      checkField("Exit", checkbox("exit", { disabled }), EXIT_HINTS[peer.kind]),
    ],
    row: peer,
    valuesOf: (row) => row.asGroup ?? row,
    load: () => loadSame(peer, load),
    save: async (changes, row, form) => {
      if (changes.tags && !(await confirmTags(row, changes.tags, form))) return DECLINED;
      const answer = await patch(row, changes, form);
      const saved = answer.peer ?? answer;
      if (answer.warnings.length) tell(`${saved.name} is saved`, ...warnings(answer.warnings));
      done(saved);
    },
  });
}

// Fetch a peer again, unless its name has passed to another key.
async function loadSame(peer, load) {
  const fresh = await load();
  if (identity(fresh) !== identity(peer)) throw new Error(`Not saved: the name ${peer.name} belongs to another key now. Cancel, and look at it again.`);
  return fresh;
}

// Change a peer. After a lost answer it may have its new name already.
async function patch(peer, changes, form) {
  const sendTo = (name) => change("PATCH", (peer.asGroup ? groupPath : peerPath)({ ...peer, name }), changes, peer.revision);
  try {
    return await sendTo(peer.name);
  } catch (error) {
    if (error.status !== 404 || !changes.name || !form.hasLostAnswer) throw error;
    return sendTo(changes.name);
  }
}

// Return whether a peer is to get these tags. It asks only if they may cut connections.
async function confirmTags(peer, tags, form) {
  const diff = await change("POST", peerPath(peer, "/diff"), { tags });
  const mayCut = diff.loss_count || diff.warnings.length || diff.unreachable_servers.length || diff.devices.total > diff.devices.examined;
  if (!mayCut || diff.revision !== peer.revision) return true; // The change of an outdated peer is refused anyway.
  const parts = [facts([["added", words(diff.added, "tag")], ["removed", words(diff.removed, "tag")]]), ...cutPairs(diff)];
  return form.confirm({ title: `Change the tags of ${session.fullName(peer)}?`, parts, verb: "Save" });
}

function unconfirmedHosts({ name, unconfirmed_hosts: hosts = [] }) {
  if (hosts === null) return [outcome("warn", "Not every server has told which hosts had a tunnel.")];
  if (!hosts.length) return [];
  const names = hosts.map((host) => (host.reachable ? host.name : `${host.name} (offline)`));
  return [outcome("warn", `These hosts have not confirmed it, and may still have a tunnel to ${name}: ${names.join(", ")}.`)];
}
