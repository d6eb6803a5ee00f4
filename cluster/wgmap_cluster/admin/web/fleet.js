// The first page: how many peers are online, what needs an operator, and the tenants.

import { get } from "./api.js";
import { outcome } from "./dialogs.js";
import { chip, counted, facts, make, number, update, words } from "./dom.js";
import { inviteButton } from "./invitations.js";
import { redraw } from "./rows.js";
import * as session from "./session.js";
import { tableOf, tableRow } from "./tables.js";
import * as timeline from "./timeline.js";

const MAX_TENANTS = 200; // in the table; the header's menu has all
const MAX_CHANGES = 6;
const FIGURES = [
  ["online", { online: "true" }],
  ["offline", { online: "false" }],
  ["suspended", { state: "suspended" }],
  ["revoked", { state: "revoked" }],
];
const DEVICES = ["devices", { kind: "device" }];
const COLUMNS = [
  ["Tenant", (row) => row.name, "name line"],
  ["State", state, "short"],
  ["Peers", peers, "short"],
  ["Online", (row) => number(row.online), "short"],
  ["Pool", (row) => words(pool(row), "mono", 3), "line"],
  ["Free addresses", freeAddresses, "line"],
];

export class Fleet {
  // `showPeers` is called with the filters of a figure, and `choose` with a tenant.
  constructor({ showPeers, choose }) {
    this.showPeers = showPeers;
    this.choose = choose;
    this.asked = 0;
    this.headline = make("h1");
    this.cluster = make("div", { class: "notices" });
    this.summary = make("div");
    this.body = make("tbody");
    this.tenants = make("section", { id: "tenants" });
    this.table = make("div", { class: "sheet" }, tableOf(COLUMNS, this.body));
    this.changes = make("section");
  }

  show() {
    this.headline.textContent = "Fleet";
    this.summary.replaceChildren();
    this.tenants.replaceChildren();
    this.refresh();
    const { name, role } = session.rights;
    const scope = session.chosen === null ? "All tenants" : `Tenant ${session.label(session.chosen)}`;
    return [
      make("div", { class: "heading" }, this.headline, inviteButton()),
      make("p", { class: "soft", id: "caller" }, `${scope}. You are ${name}, with the role ${role}.`),
      this.cluster,
      this.summary,
      this.tenants,
      this.changes,
    ];
  }

  async refresh() {
    const asked = ++this.asked;
    const answer = await Promise.all([get(`/v1/fleet?${session.query()}`), session.loadTenants()]).catch((error) => error);
    if (asked !== this.asked) return;
    if (answer instanceof Error) {
      this.headline.textContent = "Fleet";
      this.summary.replaceChildren(make("div", { class: "notices" }, outcome("bad", answer.message)));
      this.tenants.replaceChildren();
      return;
    }
    const [fleet] = answer;
    this.headline.textContent = fleet.peers ? `${number(fleet.online)} of ${counted(fleet.peers, fleet.devices ? "host" : "peer")} online` : `No ${fleet.devices ? "hosts" : "peers"} yet`;
    const figures = (fleet.devices ? [...FIGURES, DEVICES] : FIGURES).map(([name, filters]) =>
      make("a", { href: "#peers", "data-figure": name, onclick: () => this.showPeers(filters) }, make("b", {}, number(fleet[name])), make("span", { class: "soft" }, name)),
    );
    update(this.summary, [make("div", { class: "notices", id: "warnings" }, fleet.warnings.map(warning)), make("div", { class: "figures" }, figures)]);
    update(this.tenants, session.chosen === null ? this.allTenants() : oneTenant(session.tenants.get(session.chosen)));
  }

  // Show what the page follows anyway. `trouble` is a sentence about an unhealthy cluster, or null.
  draw(trouble, events) {
    update(this.cluster, trouble ? [make("a", { class: "outcome bad", href: "#cluster" }, `Cluster: ${trouble}`)] : []);
    const changes = events.filter((event) => event.tenant !== null && !timeline.ROUTINE.has(event.event));
    update(this.changes, [make("h2", {}, "Recent changes"), timeline.show(changes, MAX_CHANGES)]);
  }

  allTenants() {
    const shown = session.choices().slice(0, MAX_TENANTS);
    redraw(this.body, shown.map(([tenant]) => tableRow(COLUMNS, session.tenants.get(tenant), tenant, () => this.choose(tenant))));
    const all = session.tenants.size;
    return [make("h2", {}, all > shown.length ? `The first ${shown.length} of ${number(all)} tenants` : "Tenants"), this.table];
  }
}

function warning({ what, fix }) {
  // A tenant can repair its own groups, but cannot change its tenant.
  const needsOperator = session.isTenant() && fix.includes("wgmap tenant");
  const advice = needsOperator ? "Ask the cluster's operator for more." : `To do: ${fix}`;
  return outcome("warn", [make("b", {}, `${what[0].toUpperCase()}${what.slice(1)}. `), advice]);
}

function oneTenant(row) {
  if (!row) return [];
  const pairs = [
    ["state", state(row)],
    ["peers", peers(row)],
    ["overlay", words(row.overlay, "mono")],
    ["pool", words(pool(row), "mono")],
    ["free addresses", freeAddresses(row)],
    ["domain", row.domain ?? "wgmap"],
  ];
  const notice = outcome("warn", "The cluster's operator has suspended this tenant. Its peers reach nobody, and its tokens can only read.");
  return [make("h2", {}, "Tenant"), ...(row.suspended ? [make("div", { class: "notices" }, notice)] : []), make("div", { class: "card" }, facts(pairs))];
}

function state(row) {
  return chip(row.state, row.suspended ? "warn" : "plain");
}

function peers(row) {
  return row.max_peers ? `${number(row.peers)} of at most ${number(row.max_peers)}` : number(row.peers);
}

function pool(row) {
  return row.pool.length ? row.pool : row.overlay;
}

function freeAddresses(row) {
  return row.pool_free > 1e9 ? "over a billion" : `${number(row.pool_free)} of ${number(row.pool_size)}`;
}
