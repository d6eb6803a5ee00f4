// The audit trail, newest first. The server searches all of it, and returns one page at a time.

import { counted, dateAndTime, make, select } from "./dom.js";
import * as session from "./session.js";
import { List, tenantColumn } from "./tables.js";

const ACTIONS = [["", "all actions"], ["enrol", "no enrolments"]]; // An import enrols thousands of peers.

// The search, the command and the servers' journals all have UTC. The tooltip has the browser's time.
function timeOf({ time }) {
  return make("time", { datetime: time, title: dateAndTime(time), class: "soft" }, time.slice(0, 19).replace("T", " "));
}

export class Audit extends List {
  constructor() {
    const columns = [
      ["Time (UTC)", timeOf, "short"],
      ...tenantColumn(),
      ["By", (row) => make("span", { title: row.address ?? "" }, row.operator)],
      ["Action", (row) => row.action, "bare short"],
      ["Subject", (row) => row.subject, "name"],
      ["Detail", (row) => row.detail || null, "bare line soft wide"],
    ];
    const filters = { without: select({ id: "without", "aria-label": "Actions" }, ACTIONS) };
    super({ title: "Audit trail", noun: "change", hint: "Search by operator, action, subject, detail or date", columns, filters });
  }

  key(row) {
    return row.number;
  }

  path(limit) {
    return `/v1/audit/search?${session.query({ limit, ...this.wanted() })}`;
  }

  // A search may read the whole trail, so it is not repeated every few seconds.
  isLive() {
    return !Object.keys(this.wanted()).length && super.isLive();
  }

  countText({ next }) {
    return `${next ? "the newest " : ""}${counted(this.body.children.length, this.noun)}`;
  }
}
