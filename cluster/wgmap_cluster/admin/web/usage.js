// The bills: all tenants in one month, and the months of one tenant.

import * as address from "./address.js";
import { download, get } from "./api.js";
import { outcome, tell } from "./dialogs.js";
import { chip, counted, described, facts, make, number, options, select, size, update } from "./dom.js";
import * as session from "./session.js";
import { List, tableOf, tableRow } from "./tables.js";

const GUIDE = "https://github.com/wgmap/wgmap/blob/main/docs/customers/usage.md";
const BILL_COLUMNS = [
  ["To bill", (row) => make("b", { title: counted(row.to_bill, "byte") }, size(row.to_bill)), "short"],
  ["Hosts", (row) => number(row.hosts), "short"],
  ["Devices", (row) => number(row.devices), "short"],
];

export class Usage extends List {
  constructor() {
    const columns = [["Tenant", (row) => described(row.tenant, row.description), "name"], ...BILL_COLUMNS, ["State", (row) => (row.deleted ? chip("deleted") : null), "bare"]];
    const month = select({ id: "month", "aria-label": "Month (UTC)" }, [["", "since the start"]]);
    super({ title: "Usage", noun: "tenant", hint: "Search by name or description", columns, filters: { month } });
    this.month = month;
  }

  show() {
    this.offerMonths([address.get("month")].filter(Boolean));
    get(`/v1/usage/months?tenant=${session.DEFAULT_TENANT}`).then((rows) => this.offerMonths(rows.map((row) => row.month)), () => {});
    return super.show();
  }

  offerMonths(months) {
    const chosen = address.get("month");
    update(this.month, options([["", "since the start"], ...[...new Set([...months, chosen])].filter(Boolean).map((month) => [month, `${month} (UTC)`])]));
    this.month.value = chosen;
  }

  action() {
    const onclick = () => download(`/v1/usage/csv?${session.query(this.wanted())}`, `usage-${this.month.value || "totals"}.csv`).catch((error) => tell("Usage", outcome("bad", error.message)));
    return make("button", { type: "button", id: "save-csv", onclick }, "Save as CSV");
  }

  key(row) {
    return `${row.instance_id},${row.tenant},${row.deleted}`;
  }

  path(limit) {
    return `/v1/usage?${session.query({ limit, ...this.wanted() })}`;
  }

  countText({ total, next, rows }) {
    const count = total === null ? `${next ? "the first " : ""}${counted(this.body.children.length, this.noun)}` : counted(total, this.noun);
    return isLate(rows[0]) ? `${count}, counted since ${rows[0].since}` : count;
  }
}

// Return whether a month lacks its beginning, because the cluster did not keep months yet.
function isLate(row) {
  return Boolean(row?.since) && !row.since.includes("-01T00:00:00");
}

// Return a tenant's totals and months, or the error. They need a quorum, and the rest of their page does not.
export function fetchUsage(tenant) {
  const query = new URLSearchParams({ tenant });
  return Promise.all([get(`/v1/usage?${query}`), get(`/v1/usage/months?${query}`)]).then(([[totals], months]) => ({ totals, months }), (error) => error);
}

export function usageFacts(usage) {
  const note = make(
    "p",
    { class: "soft" },
    "What the operator's machines have exchanged with the tenant's devices and hosts. A month has the most hosts and devices at one time. ",
    make("a", { href: GUIDE, target: "_blank", rel: "noreferrer" }, "How usage is counted"),
  );
  const content = usage instanceof Error ? [usage.message] : [facts(totalRows(usage.totals)), monthTable(usage.months)];
  return [make("h2", {}, "Usage"), make("div", { class: "card stack", id: "usage" }, content, note)];
}

// The counters "other" are left out, because any unauthenticated client can raise them.
function totalRows(totals) {
  return [
    ["to bill, since the start", make("b", { id: "billable" }, size(totals.to_bill))],
    ["gateway, for devices", inAndOut(totals.gateway_in, totals.gateway_out)],
    ["gateway, for hosts", inAndOut(totals.host_in, totals.host_out)],
    ["relay, between hosts", inAndOut(totals.relay_in, totals.relay_out)],
    ["Internet exit, not added", inAndOut(totals.exit_in, totals.exit_out)],
  ];
}

function monthTable(months) {
  const columns = [["Month (UTC)", (row) => (isLate(row) ? `${row.month}, since ${row.since}` : row.month), "name"], ...BILL_COLUMNS];
  return months.length ? tableOf(columns, make("tbody", { id: "months" }, months.map((row) => tableRow(columns, row, row.month)))) : null;
}

function inAndOut(bytesIn, bytesOut) {
  return `${size(bytesIn)} in, ${size(bytesOut)} out`;
}
