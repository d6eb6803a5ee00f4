// A table that is loaded from the API, with its heading, its filters and a button for more rows.

import * as address from "./address.js";
import { page } from "./api.js";
import { clockTime, column, counted, make } from "./dom.js";
import { redraw, walked } from "./rows.js";
import * as session from "./session.js";

const PAGE_SIZE = 60;
const MAX_PAGE_SIZE = 1000; // of the API
const WAIT_MS = 200; // the debounce delay between the last keystroke and the query

// A column is [heading, function from a row to its cell, optional class]. A tenant needs no column of tenants.
export function tenantColumn(tenantOf = (row) => row.tenant) {
  return session.isTenant() ? [] : [["Tenant", tenantOf, "tenant"]];
}

export function tableOf(columns, body) {
  return make("table", {}, make("thead", {}, make("tr", {}, columns.map(([heading]) => column(heading)))), body);
}

// Make a row. With `open`, it can be chosen by mouse and keyboard.
export function tableRow(columns, row, key, open = null) {
  const cells = columns.map(([heading, cell, kind]) => make("td", { "data-label": heading, class: kind }, cell(row)));
  const onkeydown = (event) => {
    if (event.key !== "Enter") return;
    event.preventDefault(); // Otherwise the key would also press the button that gets the focus.
    open();
  };
  const choosable = open && { tabindex: 0, onclick: open, onkeydown };
  return make("tr", { "data-key": key, ...choosable }, cells);
}

// The base of the lists. A subclass has `key(row)`, and `path(limit)` or its own `fetchRows`.
export class List {
  // `noun` names one row. `open` is called with a chosen row, as it was when it first appeared.
  // `filters` has the controls beside the search field, by the names of their parameters in the
  // URL.
  constructor({ title, noun, hint, columns, filters = {}, open = null }) {
    this.title = title;
    this.noun = noun;
    this.columns = columns;
    this.open = open;
    this.next = null;
    this.request = null;
    this.timer = null; // set while a changed search awaits its request
    this.loading = null; // the last call of `load`
    this.loadedAt = 0;
    this.input = make("input", {
      type: "search",
      placeholder: hint,
      "aria-label": hint,
      maxlength: 100,
      autocomplete: "off",
      spellcheck: "false",
    });
    this.filters = Object.values(filters);
    this.controls = Object.entries({ search: this.input, ...filters });
    for (const [name, control] of this.controls) {
      control.addEventListener(control.matches("select") ? "change" : "input", () => {
        address.record({ [name]: control.value.trim() });
        this.soon();
      });
    }
    this.count = make("span", { class: "soft", role: "status", id: "count" });
    this.body = make("tbody");
    this.table = tableOf(columns, this.body);
    walked(this.input, this.table, this.body, () => this.settled());
    this.foot = make("div");
    this.watcher = new IntersectionObserver((seen) => seen.some((entry) => entry.isIntersecting) && this.more());
  }

  // Return the search and the filters that are set, by name.
  wanted() {
    const pairs = this.controls.map(([name, control]) => [name, control.value.trim()]);
    return Object.fromEntries(pairs.filter(([, value]) => value));
  }

  // Return the button or buttons beside the heading, or null.
  action() {
    return null;
  }

  show() {
    for (const [name, control] of this.controls) control.value = address.get(name);
    // The old rows may be those of another tenant.
    for (const part of [this.body, this.count, this.foot]) part.replaceChildren();
    this.load();
    return [
      make("div", { class: "heading" }, make("h1", {}, this.title), this.count, make("div", { class: "status" }, this.action())),
      make("div", { class: "tools" }, make("label", {}, this.input), this.filters),
      make("div", { class: "sheet" }, this.table, this.foot),
    ];
  }

  soon() {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.load(), WAIT_MS);
  }

  // Resolve when the rows are those of the search and the filters.
  async settled() {
    if (this.timer !== null) this.load();
    for (let awaited; awaited !== this.loading; ) await (awaited = this.loading);
  }

  // Return { rows, total, next } as `api.page` does.
  fetchRows(limit, signal) {
    return page(this.path(limit), { signal });
  }

  // Load the first rows. The old ones stay visible until the response arrives.
  load(limit = PAGE_SIZE) {
    clearTimeout(this.timer);
    this.timer = null;
    this.loading = this.ask((signal) => this.fetchRows(limit, signal)).then((loaded) => {
      if (!loaded) return;
      this.loadedAt = Date.now();
      redraw(this.body, loaded.rows.map((row) => this.row(row)));
      this.summarize(loaded);
    });
    return this.loading;
  }

  // Return whether the rows are cheap enough to be loaded again every few seconds.
  isLive() {
    return this.body.children.length <= MAX_PAGE_SIZE;
  }

  // Load as many rows as are shown, so that the scroll position stays.
  async refresh() {
    if (!this.request && (this.isLive() || !this.loadedAt)) await this.load(Math.max(this.body.children.length, PAGE_SIZE));
  }

  async more() {
    // `summarize` observes the footer again after that request.
    if (!this.next || this.request) return;
    const loaded = await this.ask((signal) => page(this.next, { signal }));
    if (!loaded) return;
    this.body.append(...loaded.rows.map((row) => this.row(row)));
    this.summarize(loaded);
  }

  // Make a request. Returns null if it fails, or if a newer request has replaced it.
  async ask(send) {
    this.request?.abort();
    const request = (this.request = new AbortController());
    const answer = await send(request.signal).catch((error) => error);
    if (request !== this.request) return null;
    this.request = null;
    if (!(answer instanceof Error)) return answer;
    this.next = null;
    this.loadedAt = 0;
    this.body.replaceChildren(); // The old rows would be mistaken for the response.
    this.count.replaceChildren();
    this.foot.replaceChildren(make("div", { class: "empty" }, answer.message));
    return null;
  }

  // Return the text beside the heading.
  countText({ total }) {
    return counted(total, this.noun);
  }

  // Show the total, and offer the next page.
  summarize(loaded) {
    const { next } = loaded;
    this.next = next;
    this.count.textContent = this.countText(loaded) + (this.isLive() ? "" : `, as of ${clockTime(this.loadedAt)}`);
    this.watcher.disconnect();
    this.foot.replaceChildren();
    if (!this.body.children.length && !next) this.foot.append(make("div", { class: "empty" }, `No ${this.noun}s to show.`));
    if (next) {
      this.foot.append(make("button", { class: "more", type: "button", onclick: () => this.more() }, "more"));
      this.watcher.observe(this.foot);
    }
  }

  row(row) {
    return tableRow(this.columns, row, this.key(row), this.open && (() => this.open(row)));
  }

  // Return whether these texts have all words of the search, for a list that was loaded whole.
  matches(...texts) {
    const whole = texts.join(" ").toLowerCase();
    return this.input.value.toLowerCase().split(/\s+/).every((word) => whole.includes(word));
  }
}
