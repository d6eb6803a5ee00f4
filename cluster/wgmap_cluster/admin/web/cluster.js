// The leader, the state of each server, and its position in the log.

import { chip, make, number } from "./dom.js";
import { peerCount } from "./peer_status.js";

export function health(status) {
  if (!status) return ["bad", "no answer", "This server does not answer. Trying again."];
  const { state, text } = status.health;
  return [{ healthy: "good", unavailable: "bad" }[state] ?? "warn", state, `${text}.`];
}

// `byStatus` has the numbers of peers from /v1/fleet, once they are known.
export function show(status, byStatus) {
  const [, title, sentence] = health(status);
  const parts = [make("h1", {}, sentence)];
  if (!status) return parts;
  const id = status.cluster_id ? status.cluster_id.slice(0, 12) : "–";
  parts.push(
    make("p", { class: "soft" }, `Cluster ${id}, ${status.term === null ? "on etcd" : `term ${status.term}`}, ${title}.`),
    ...status.problems.map(({ what, fix }) => make("p", {}, `${what}: ${fix}.`)),
    figures([
      ["peers", byStatus && peerCount(byStatus)],
      ["mappings", status.mappings],
      ["revoked", byStatus?.revoked],
      ["agents connected", reached(status)],
    ]),
    make("h2", {}, "Servers"),
    make("div", { class: "servers" }, status.servers.map((server) => card(server, status))),
  );
  return parts;
}

function reached(status) {
  const counts = status.servers.map((server) => server.reachable_agents).filter((count) => count !== null);
  return counts.length ? Math.max(...counts) : null;
}

function figures(pairs) {
  const cells = pairs.map(([name, value]) =>
    make("div", {}, make("b", {}, number(value)), make("span", { class: "soft" }, name)),
  );
  return make("div", { class: "figures" }, cells);
}

function card(server, status) {
  const newest = Math.max(0, ...status.servers.map((server) => server.applied_index ?? 0));
  const behind = server.applied_index === null ? null : newest - server.applied_index;
  const kind = { leader: "good", follower: "", candidate: "warn", unreachable: "bad" };
  const authoritative = server.authoritative === null ? "–" : server.authoritative ? "yes" : "no";
  const pairs = [
    ["authoritative", authoritative],
    ["log position", number(server.applied_index)],
    ["behind", behind === null ? "–" : number(behind)],
    ["agents connected", number(server.reachable_agents)],
    ["version", server.version ?? "–"],
  ];
  const bar = make("i");
  bar.style.width = server.applied_index === null ? "0" : `${Math.max(2, 100 - Math.log2(1 + behind) * 8)}%`;
  return make(
    "section",
    { class: `card server ${server.state}`, "data-server": server.name },
    make("h3", {}, server.name, chip(server.state, kind[server.state] ?? "")),
    make("dl", {}, pairs.flatMap(([name, value]) => [make("dt", {}, name), make("dd", {}, value)])),
    make("div", { class: "lag", title: "log position against the newest" }, bar),
  );
}
