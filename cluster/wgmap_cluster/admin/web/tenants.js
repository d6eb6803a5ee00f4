// The list of tenants, the details of one, and the dialogs that add and change one.

import * as address from "./address.js";
import { change, get, tenantPath } from "./api.js";
import { confirmations, outcome, tell, warnings } from "./dialogs.js";
import { chip, counted, described, duration, facts, make, number, select, words } from "./dom.js";
import { bodyOf, field, hoursInput, listInput, numberInput, pair, textInput } from "./fields.js";
import { ask, askToEdit } from "./forms.js";
import * as session from "./session.js";
import { signingAdvice } from "./signing.js";
import { List } from "./tables.js";

const STATES = [["", "any state"], ["active", "active"], ["suspended", "suspended"], ["deleting", "deleting"]];
const ORDERS = [["", "by name"], ["offline_peers", "most offline"], ["peers", "most peers"], ["pool_free", "fewest addresses"]];

export class Tenants extends List {
  constructor() {
    const columns = [
      ["Tenant", (row) => described(row.name, row.description), "name"],
      ["State", state, "bare"],
      ["Peers", peers, "short"],
      ["Online", (row) => number(row.by_status.online), "short"],
      ["Offline", ({ by_status: { offline } }) => (offline ? chip(number(offline), "bad") : "0"), "short"],
      ["Free addresses", freeAddresses, "line"],
    ];
    const filters = {
      state: select({ id: "state", "aria-label": "State" }, STATES),
      order: select({ id: "order", "aria-label": "Order" }, ORDERS),
    };
    super({ title: "Tenants", noun: "tenant", hint: "Search by name or description", columns, filters, open: visit });
  }

  action() {
    return session.isAdmin() ? make("button", { type: "button", id: "add-tenant", class: "primary", onclick: add }, "Add tenant") : null;
  }

  key(row) {
    return row.name;
  }

  path(limit) {
    return `/v1/tenants?${new URLSearchParams({ limit, ...this.wanted() })}`;
  }
}

function visit({ name }) {
  address.go("fleet", { tenant: name });
}

export function fetchTenant(name) {
  return get(tenantPath(name));
}

// Return the elements that describe a tenant on its overview page.
export function tenantFacts(row) {
  const pairs = [
    ["description", row.description ? make("bdi", {}, row.description) : null],
    ["state", state(row)],
    ["peers", peers(row)],
    ["overlay", words(row.overlay, "mono")],
    ["pool", words(row.pool.length ? row.pool : row.overlay, "mono")],
    ["free addresses", freeAddresses(row)],
    ["DNS domain", row.domain ?? "wgmap"],
  ];
  if (row.users) pairs.push(["owners", `of ${row.users}, unlocked for ${duration(row.unlock_s)}`]);
  if (row.handoff) pairs.push(["hand-off", handoff(row.handoff)]);
  if (row.signed) pairs.push(["signed", row.unsigned_peers ? `yes, but not ${number(row.unsigned_peers)} of its peers` : "yes"]);
  const notice = outcome("warn", "The cluster's operator has suspended this tenant. Its peers reach nobody, and its tokens can only read.");
  const card = make("div", { class: "card stack", "data-tenant": row.name }, facts(pairs), buttons(row));
  return [make("h2", {}, "Tenant"), make("div", { class: "notices" }, row.suspended ? notice : null), card];
}

// Return the routes of a tenant's link to the operator's router, and name those that do not work.
function handoff({ routes, unapproved, unoffered, internet }) {
  const working = routes.filter((route) => !unoffered.includes(route));
  if (internet) working.push("Internet");
  const faults = [...unapproved.map((route) => `${route} is not approved`), ...unoffered.map((route) => `${route} is not offered`)];
  return make("div", { id: "handoff" }, working.length ? words(working, "mono") : null, ...faults.map((text) => chip(text, "warn")));
}

// Call a function with a tenant as it is now. Its card may still show it as it was before the last change.
function withTenant(name, action) {
  fetchTenant(name).then(action, (error) => tell(name, outcome("bad", error.message)));
}

function buttons(row) {
  if (session.isTenant() || !session.mayOperate()) return null;
  const editing = make("button", { type: "button", id: "edit-tenant", onclick: () => withTenant(row.name, edit) }, "Edit");
  const suspension = make("button", { type: "button", id: "suspend-tenant", onclick: () => withTenant(row.name, (now) => suspendOrResume(now, row.suspended)) }, row.suspended ? "Resume" : "Suspend");
  return make("div", { class: "status" }, session.isAdmin() ? editing : null, row.name === session.DEFAULT_TENANT ? null : suspension);
}

function state(row) {
  return chip(row.state, row.suspended ? "warn" : "plain");
}

function peers(row) {
  return row.max_peers ? `${number(row.peers)} of at most ${number(row.max_peers)}` : number(row.peers);
}

function freeAddresses(row) {
  return row.pool_free > 1e9 ? "over a billion" : `${number(row.pool_free)} of ${number(row.pool_size)}`;
}

// Return the fields for a tenant's settings. An empty one selects the default.
function settingsFields() {
  const quota = (label, id) => field(label, numberInput(id, { placeholder: "the default" }));
  return [
    field("Description", textInput("description", { dir: "auto" }), "The tenant can read it too."),
    field("Overlay", listInput("overlay", { placeholder: "the cluster's" }), "All networks that its peers can have, with the LANs of its sites."),
    pair(field("Address pool", listInput("pool", { placeholder: "the whole overlay" })), quota("Peer quota", "max-peers")),
    pair(quota("Mapping quota", "max-mappings"), quota("Memory quota, in bytes", "max-bytes")),
    pair(field("Owners' organization", textInput("users", { placeholder: "none" })), field("Unlock for hours", hoursInput("unlock-s", { placeholder: 12 }))),
  ];
}

function add() {
  ask({
    title: "Add a tenant",
    parts: [field("Name", textInput("name", { required: true }), "Lower-case letters, digits and hyphens."), ...settingsFields()],
    verb: "Add",
    submit: async (form) => {
      const added = await change("POST", "/v1/tenants", bodyOf(form.changed()));
      await session.refresh();
      visit(added);
    },
  });
}

function edit(tenant) {
  askToEdit({
    title: `Edit ${tenant.name}`,
    parts: [...settingsFields(), tenant.signed ? signingAdvice("using a new overlay or pool", "wgmap trust init") : null],
    subject: "this tenant",
    row: tenant,
    valuesOf: (row) => row,
    load: () => fetchTenant(tenant.name),
    save: async (changes, row) => {
      const saved = await change("PATCH", tenantPath(row.name), changes, row.etag);
      const outdated = saved.outdated_devices ? [`The files of ${counted(saved.outdated_devices, "device")} lack the new overlay. Their keys stay.`] : [];
      if (outdated.length || saved.warnings.length) tell(`${row.name} is saved`, ...warnings([...saved.warnings, ...outdated]));
    },
  });
}

// `resumes` is what the button said, which somebody else may have done meanwhile.
function suspendOrResume(row, resumes) {
  const verb = resumes ? "Resume" : "Suspend";
  const effect = resumes ? "Its peers can connect again, except those that are suspended themselves." : "All of its peers are cut off, and its tokens can only read, until you resume it.";
  ask({
    title: `${verb} ${row.name}?`,
    parts: [make("p", { class: "soft" }, effect)],
    verb,
    isDangerous: !resumes,
    subject: "this tenant",
    submit: async () => {
      // A suspension has no condition, so that nobody's change can delay it.
      const answer = await change("POST", `${tenantPath(row.name)}/${verb.toLowerCase()}`, {}, resumes ? row.etag : null);
      tell(`${row.name} is ${resumes ? "resumed" : "suspended"}`, confirmations(answer));
    },
  });
}
