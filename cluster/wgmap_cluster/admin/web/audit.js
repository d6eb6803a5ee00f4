// The audit trail, newest first. The API cannot search it, so a search covers the rows that were loaded.

import { get } from "./api.js";
import { counted, dateAndTime, make, number } from "./dom.js";
import * as session from "./session.js";
import { List, tenantColumn } from "./tables.js";

const DEPTHS = [100, 1000, 10_000]; // The last is the most that the API returns.

export class Audit extends List {
  constructor() {
    const columns = [
      ["Time", (row) => make("time", { datetime: row.time, title: row.time, class: "soft" }, dateAndTime(row.time)), "bare short"],
      ...tenantColumn(),
      ["By", (row) => make("span", { title: row.address ?? "" }, row.operator)],
      ["Action", (row) => row.action, "bare short"],
      ["Subject", (row) => row.subject, "name"],
      ["Detail", (row) => row.detail || null, "bare line soft wide"],
    ];
    super({ title: "Audit trail", noun: "change", hint: "Search by operator, action or subject", columns });
    this.depth = DEPTHS[0];
  }

  show() {
    this.depth = DEPTHS[0];
    return super.show();
  }

  key(row) {
    return row.number;
  }

  async fetchRows(_limit, signal) {
    const all = await get(`/v1/audit?${session.query({ limit: this.depth })}`, { signal });
    const rows = all.filter((row) => this.matches(row.operator, row.action, row.subject, row.detail)).reverse();
    return { rows, total: rows.length, next: null, isComplete: all.length < this.depth };
  }

  // Somebody who has gone back in the trail is not waiting for news.
  async refresh() {
    if (this.depth === DEPTHS[0]) await super.refresh();
  }

  summarize(loaded) {
    super.summarize(loaded);
    if (loaded.isComplete) return;
    this.count.textContent = `${counted(loaded.total, this.noun)} of the newest ${number(this.depth)}`;
    const deeper = DEPTHS.find((depth) => depth > this.depth);
    const onclick = () => {
      this.depth = deeper;
      this.load();
    };
    const end = make("div", { class: "empty" }, "For older changes, use wgmap audit --since.");
    this.foot.append(deeper ? make("button", { class: "more", type: "button", onclick }, "older") : end);
  }
}
