// The side panel with a peer's details. A peer is given as an object with `name` and `tenant`.

import * as address from "./address.js";
import { get, groupPath, peerPath } from "./api.js";
import { rekey, showFile } from "./devices.js";
import { outcome } from "./dialogs.js";
import { facts, make, mono, number, update, words } from "./dom.js";
import { inspection } from "./inspection.js";
import { barrierChip, deadlineFacts, lock, unlock } from "./locks.js";
import { confirm, edit } from "./peer_changes.js";
import { statusChip } from "./peer_status.js";
import { CONNECTIONS, lastSeen } from "./peers.js";
import { rowOf } from "./rows.js";
import * as session from "./session.js";
import { isInSignedTenant } from "./signing.js";

const panel = document.getElementById("panel");
let drawn = null; // the parameter of the URL for which the panel was drawn
let asked = 0; // a request counter; only the latest request's response is shown
let live = { key: null, element: null }; // the inspection of the open peer, which outlives a refresh
let opener = null; // the element that gets the focus back

// Return the peer that the URL names, or null.
function shown() {
  const [tenant, name] = address.get("peer").split("/");
  return name ? { name, tenant } : null;
}

function record({ name, tenant }) {
  address.recordPeer(`${tenant}/${name}`);
}

export function close() {
  if (shown() === null) return false; // A panel that is still loading counts as shown, and is cancelled.
  panel.hidden = true;
  drawn = null;
  live = { key: null, element: null };
  address.record({ peer: "" });
  (opener?.isConnected ? opener : rowOf(opener?.dataset.key))?.focus();
  return true;
}

export async function open(peer) {
  opener = document.activeElement;
  record(peer);
  const loaded = refresh();
  panel.querySelector("button").focus();
  await loaded;
}

export async function refresh() {
  const peer = shown();
  const request = ++asked;
  panel.hidden = peer === null;
  if (peer === null) drawn = null;
  if (peer === null) return;
  if (drawn !== address.get("peer")) update(panel, [top(peer.name), make("p", { class: "soft" }, "Loading.")]);
  drawn = address.get("peer");
  const answer = await fetchDetails(peer).catch((error) => error);
  if (shown() === null || request !== asked) return;
  update(panel, answer instanceof Error ? [top(peer.name), outcome("bad", answer.message)] : content(answer));
}

// Return a peer. A group also has `asGroup`, with its members and its pool.
async function fetchDetails({ name, tenant }) {
  const peer = await get(peerPath({ name, tenant }));
  if (peer.kind !== "group") return peer;
  return { ...peer, asGroup: await get(groupPath(peer)) };
}

function top(name) {
  const shut = make("button", { id: "close-panel", class: "quiet", type: "button", "aria-label": "Close (Esc)", onclick: close }, "✕");
  return make("div", { class: "top" }, make("h1", {}, name), shut);
}

function content(peer) {
  const alarms = [peer.refusal && `Its host refuses the settings: ${peer.refusal}`, peer.cloned && `Two hosts use its keys: ${peer.cloned}`];
  if (peer.state === "active" && peer.asGroup?.members.length && !peer.asGroup.holder) alarms.push("This group has no active member, so it gets no traffic.");
  if (peer.signing_problem) alarms.push(`The tenant is signed: ${peer.signing_problem}`);
  const isHost = peer.kind === "host";
  const unusual = [
    ["last seen", lastSeen(peer)],
    ["signed", isInSignedTenant(peer) ? (peer.signed ? "yes" : "no") : null],
    ["group", peer.group],
    ["exit", peer.exit ? (peer.kind === "device" ? "may reach the Internet through its gateway" : "exit node: forwards to the Internet") : null],
    ["offered routes", words(peer.offered_routes ?? [], "mono")],
    ["allowed endpoints", words(peer.allowed_endpoints, "mono")],
    ["suspended by", peer.locked ? "the cluster's operator" : null],
    ...deadlineFacts(peer),
    ["ephemeral", peer.ephemeral ? "deleted when its host has been gone for a day" : null],
  ];
  return [
    top(peer.name),
    make("div", { class: "status" }, statusChip(peer), barrierChip(peer), make("span", { class: "soft" }, peer.kind)),
    make("div", { class: "actions" }, buttons(peer)),
    make("div", { class: "notices" }, alarms.filter(Boolean).map((text) => outcome("bad", text))),
    facts([
      ["description", peer.description ? make("bdi", {}, peer.description) : null],
      ["tenant", peer.tenant],
      ["DNS name", mono(peer.dns_name)],
      ["prefixes", words(peer.prefixes, "mono")],
      ["tags", words(peer.tags, "tag")],
      ...unusual.filter(([, value]) => value !== null),
      ["settings", settings(peer)],
      ...{ host: hostFacts, group: groupFacts, device: deviceFacts }[peer.kind](peer),
    ]),
    ...(peer.kind === "group" || peer.revoked ? [] : [inspectionOf(peer)]),
    ...(isHost && !session.isTenant() ? [make("h2", {}, "Mappings"), make("div", { class: "notices" }, mappings(peer))] : []),
  ];
}

function inspectionOf(peer) {
  const key = JSON.stringify([peer.tenant, peer.name, peer.revision, peer.status]);
  if (live.key !== key) live = { key, element: inspection(peer) };
  return live.element;
}

function hostFacts(peer) {
  const control = [
    ["control address", mono(peer.control_address)],
    ["control key", mono(peer.control_key)],
  ];
  return [["agent", peer.version], ["connection", CONNECTIONS[peer.connection]], ...(session.isTenant() ? [] : control)];
}

function groupFacts({ asGroup: group }) {
  const gateway = [
    ["devices", number(group.devices)],
    ["sites", words(group.sites, "mono")],
    ["free addresses", `${number(group.pool_free)} of ${number(group.pool_size)}`],
    ["port", String(group.port)],
    ["gateway key", mono(group.gateway_key)],
  ];
  return [["address", mono(group.address)], ["members", words(group.members, "tag")], ["active member", group.holder], ...(group.gateway_key ? gateway : [])];
}

function deviceFacts(peer) {
  return [["public key", mono(peer.device_key)]];
}

function settings(peer) {
  const state = peer.refusal ? "refused by its host" : { true: "applied by its host", false: "not yet applied" }[peer.applied];
  return `revision ${peer.revision}${state ? `, ${state}` : ""}`;
}

// Call a function with the open peer as it is now. The panel may still show it as it was before the last change.
async function withPeer(action) {
  const wanted = address.get("peer");
  const peer = await fetchDetails(shown()).catch((error) => error);
  if (wanted !== address.get("peer")) return;
  if (peer instanceof Error) return update(panel, [top(shown().name), outcome("bad", peer.message)]);
  update(panel, content(peer));
  action(peer);
}

function buttons(peer) {
  const button = (id, text, action, kind = null) => make("button", { type: "button", id, class: kind, onclick: () => withPeer(action) }, text);
  const step = (action, text, kind) => button(action, text, (now) => confirm(action, now, action === "delete" ? close : changed), kind);
  const list = [];
  if (session.mayOperate() && !(peer.locked && session.isTenant())) {
    if (!peer.revoked) {
      list.push(button("edit", "Edit", (now) => edit(now, () => fetchDetails(now), changed)));
      if (peer.kind === "device") list.push(button("rekey", "New key", (now) => rekey(now, changed)));
      if (peer.owner) list.push(button("unlock", "Unlock", (now) => unlock(now, changed)), button("lock", "Lock", (now) => lock(now, changed)));
      list.push(peer.suspended ? step("resume", "Resume") : step("suspend", "Suspend"));
      list.push(step("revoke", "Revoke", "danger"));
    }
    list.push(step("delete", "Delete", "danger"));
  }
  if (peer.kind === "device" && !peer.revoked) list.push(button("show-file", "File", showFile));
  if (peer.kind === "host" && !session.isTenant() && !peer.revoked) list.push(button("contacts", "Contacts", (now) => visit("contacts", now)));
  list.push(button("history", "History", (now) => visit("audit", now)));
  return list;
}

function visit(view, { tenant, name }) {
  address.go(view, { tenant, search: name });
}

function changed(peer = null) {
  if (peer && shown()) record(peer); // It may have a new name.
  refresh();
}

function endpoints(mapping) {
  const texts = mapping.endpoints.map(({ address: ip, port }) => (ip.includes(":") ? `[${ip}]:${port}` : `${ip}:${port}`));
  return words(texts, "mono");
}

function mappings(peer) {
  const reason = peer.revoked || peer.state === "suspended" ? `the peer is ${peer.state}` : "its agent is not registered";
  if (!peer.mappings.length) return [make("p", { class: "soft" }, `None: ${reason}.`)];
  return peer.mappings.map((mapping) => {
    const pairs = [["prefix", mono(mapping.prefix)], ["endpoints", endpoints(mapping)], ["key", mono(mapping.key)], ["version", String(mapping.version)]];
    return make("div", { class: "card" }, facts(pairs));
  });
}
