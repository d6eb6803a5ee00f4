// What a host's agent or a device's gateway sees now. Each question costs a message to that agent, so the page asks
// when a peer is opened and on request, and says when it has asked.

import { get, peerPath } from "./api.js";
import { outcome } from "./dialogs.js";
import { clockTime, duration, facts, make, mono, size } from "./dom.js";

let sections = 0;

// Return the section of a peer's panel, which fills itself.
export function inspection(peer) {
  const result = make("div", { class: "stack", role: "status" });
  const isDevice = peer.kind === "device";
  const again = make("button", { type: "button", id: "inspect", onclick: () => ask(isDevice) }, isDevice ? "Measure loss and delay" : "Ask again");
  let asked = 0; // a request counter; only the latest request's response is shown

  async function ask(measure) {
    const request = ++asked;
    result.replaceChildren(make("p", { class: "soft" }, measure ? "Measuring." : "Asking."));
    const parts = await get(`${peerPath(peer, "/inspection")}&measure=${measure}`).then((view) => describe(view, isDevice), (error) => [outcome("warn", error.message)]);
    if (request === asked) result.replaceChildren(...parts);
  }

  ask(false);
  return make("section", { id: "inspection", "data-live": ++sections }, make("h2", {}, "Connection"), make("div", { class: "stack" }, result, make("div", {}, again)));
}

function describe(view, isDevice) {
  const time = clockTime(Date.now());
  if (view.reported_by === null) return [make("p", { class: "soft" }, `${isDevice ? "Its gateway" : "Its agent"} did not answer at ${time}.`)];
  const origin = make("p", { class: "soft" }, `As ${view.reported_by} reported it at ${time}.`);
  return [...view.problems.map((text) => outcome("warn", text[0].toUpperCase() + text.slice(1))), facts(isDevice ? deviceFacts(view) : hostFacts(view)), origin];
}

function deviceFacts({ connected, endpoint, handshake_age_s: age, bytes_in: received, bytes_out: sent, ping }) {
  const pairs = [
    ["session", connected ? "yes" : "none"],
    ["endpoint", mono(endpoint)],
    ["last handshake", age === null ? null : `${duration(age)} earlier`],
    ["bytes", `${size(received)} from it, ${size(sent)} to it`],
  ];
  const delay = !ping || ping.median_ms === null ? "" : `, ${ping.median_ms} ms, at most ${ping.max_ms} ms`;
  return ping ? [...pairs, ["ping", `${ping.lost} of ${ping.sent} lost${delay}`]] : pairs;
}

function hostFacts({ tunnels, relayed }) {
  return [["tunnels", `${tunnels} up, ${relayed} of them relayed`]];
}
