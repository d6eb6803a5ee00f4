// Which peers talk to each other: a map of the newest contacts, or of those around one peer, and the same as a list.
//
// The servers know which notifications they sent. A line is a pair of peers; recent lines are highlighted.

import * as address from "./address.js";
import { get } from "./api.js";
import { ago, chip, draw, make } from "./dom.js";
import { redraw, walked } from "./rows.js";
import * as session from "./session.js";
import { tenantColumn, tableOf, tableRow } from "./tables.js";

const LIMIT = 300; // pairs in one request
const NODES = 48; // peers that are drawn; the list has the others
const LISTED = 100;
const EVERY_MS = 2000;
const NEW_S = 15;
const SIZE = 640;
const RADIUS = 190; // The margin outside the circle is for the labels.

const FAULTS = { pending: ["not acknowledged yet", "warn"], timed_out: ["timed out", "bad"] };
const describeState = (state) => FAULTS[state] ?? ["sent", "good"];

export class Contacts {
  constructor(open) {
    this.open = open;
    this.drawn = "";
    this.timer = null;
    this.asked = 0;
    this.input = make("input", {
      type: "search",
      placeholder: "Around one peer: its name",
      "aria-label": "Around one peer: its name",
      autocomplete: "off",
      spellcheck: "false",
      oninput: () => {
        address.record({ search: this.input.value.trim() });
        this.soon();
      },
    });
    this.count = make("span", { class: "soft", role: "status", id: "count" });
    this.picture = make("div", { class: "sheet map" });
    this.caption = make("p", { class: "soft", id: "sources" });
    this.body = make("tbody");
    this.columns = [
      ["Peer", (contact) => contact.peer, "name"],
      ...tenantColumn(),
      ["Notified about", (contact) => contact.notified_about, "line"],
      ["When", (contact) => ago(contact.notifications[0].age_s), "short"],
      ["By server", (contact) => contact.notifications.map((notification) => notification.server).join(", ")],
      ["State", (contact) => chip(...describeState(contact.notifications[0].state)), "bare"],
    ];
    this.table = tableOf(this.columns, this.body);
    walked(this.input, this.table, this.body, () => this.load());
  }

  show() {
    this.input.value = address.get("search");
    this.drawn = "";
    this.load();
    return [
      make("div", { class: "heading" }, make("h1", {}, "Contacts"), this.count),
      make("div", { class: "tools" }, make("label", {}, this.input)),
      this.picture,
      this.caption,
      make("h2", {}, "Peer notifications"),
      make("div", { class: "sheet" }, this.table),
    ];
  }

  soon() {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.load(), 200);
  }

  // Fetch and draw the contacts, and repeat while the view is visible.
  async load() {
    clearTimeout(this.timer);
    const asked = ++this.asked;
    const query = new URLSearchParams({ limit: LIMIT });
    const peer = this.input.value.trim();
    const tenant = session.chosen();
    if (peer) query.set("peer", peer);
    if (tenant !== null) query.set("tenant", tenant);
    try {
      const view = await get(`/v1/contacts?${query}`);
      // The API uses the tenant only to find the peer.
      view.contacts = view.contacts.filter((contact) => tenant === null || contact.tenant === tenant);
      if (asked === this.asked) this.display(peer, view);
    } catch (error) {
      if (asked === this.asked) this.showFailure(error);
    }
    if (asked !== this.asked) return; // A newer request has superseded this one.
    if (this.picture.isConnected) this.timer = setTimeout(() => this.load(), EVERY_MS);
  }

  showFailure(error) {
    this.drawn = "";
    this.picture.replaceChildren(make("div", { class: "empty" }, error.message));
    for (const part of [this.count, this.caption, this.body]) part.replaceChildren();
  }

  display(peer, view) {
    const pairs = joined(view.contacts);
    this.count.textContent = `${pairs.length} ${pairs.length === 1 ? "pair" : "pairs"} of peers`;
    this.caption.textContent = view.unreachable_servers.length
      ? `Incomplete: ${view.unreachable_servers.join(", ")} did not respond.`
      : `Sent by ${view.servers.join(", ")} within the TTL.`;
    const seen = JSON.stringify([peer, view.contacts.map((contact) => [contact.tenant, contact.peer, contact.notified_about, contact.notifications.map((notification) => notification.state), isNew(contact)])]);
    if (seen !== this.drawn) {
      this.drawn = seen;
      this.picture.replaceChildren(this.map(peer, pairs));
    }
    redraw(this.body, view.contacts.slice(0, LISTED).map((contact) => this.row(contact)));
  }

  row(contact) {
    const key = `${contact.peer} ${contact.notified_about},${contact.tenant}`;
    return tableRow(this.columns, contact, key, () => this.open({ name: contact.peer, tenant: contact.tenant }));
  }

  map(peer, pairs) {
    if (!pairs.length) return make("div", { class: "empty" }, peer ? `No notifications to or about ${peer}.` : "No notifications yet.");
    const places = placed(peer && nodeKey(peer, pairs[0].tenant), pairs);
    const drawn = pairs.filter((pair) => places.has(pair.first) && places.has(pair.second));
    const label = `${drawn.length} pairs of ${places.size} peers that talk, or wanted to`;
    const picture = draw("svg", { viewBox: `0 0 ${SIZE} ${SIZE}`, role: "img", "aria-label": label });
    for (const pair of drawn) picture.append(edge(pair, places.get(pair.first), places.get(pair.second)));
    for (const [key, place] of places) picture.append(this.node(key, place));
    return picture;
  }

  node(key, { x, y, turn }) {
    const { name, tenant } = nodePeer(key);
    const left = turn > 90 && turn < 270;
    const text = draw(
      "text",
      { x: turn === null ? 0 : left ? -10 : 10, y: turn === null ? -14 : 4, "text-anchor": turn === null ? "middle" : left ? "end" : "start", transform: turn === null ? "" : `rotate(${left ? turn - 180 : turn})` },
      name.length > 18 ? `${name.slice(0, 17)}…` : name,
    );
    const node = draw("g", { class: "node", transform: `translate(${x.toFixed(1)} ${y.toFixed(1)})`, "data-peer": name }, draw("circle", { r: turn === null ? 8 : 5 }), text, draw("title", {}, `${name} of ${tenant}`));
    node.addEventListener("click", () => this.open({ name, tenant }));
    return node;
  }
}

// Two tenants may have peers of the same name. Keys sort by tenant first, so tenants are apart on the map.
function nodeKey(name, tenant) {
  return `${tenant},${name}`;
}

function nodePeer(key) {
  const [tenant, name] = key.split(",");
  return { name, tenant };
}

function isNew(contact) {
  return contact.notifications[0].age_s < NEW_S;
}

// Merge both directions of a pair into one line, with the newer age and the worse state.
function joined(contacts) {
  const pairs = new Map();
  const rank = { sent: 0, pending: 1, timed_out: 2 };
  for (const contact of contacts) {
    const [a, b] = [contact.peer, contact.notified_about].map((name) => nodeKey(name, contact.tenant)).sort();
    const state = contact.notifications.map((notification) => notification.state).sort((x, y) => rank[x] - rank[y])[0];
    const pair = pairs.get(`${a} ${b}`) ?? { first: a, second: b, tenant: contact.tenant, age_s: Infinity, state };
    pair.age_s = Math.min(pair.age_s, contact.notifications[0].age_s);
    if (rank[state] > rank[pair.state]) pair.state = state;
    pairs.set(`${a} ${b}`, pair);
  }
  return [...pairs.values()];
}

// Place peers on a circle by name, so that each keeps its position. The selected peer is in the centre.
function placed(peer, pairs) {
  const names = new Set();
  for (const pair of pairs) {
    const more = [pair.first, pair.second].filter((name) => !names.has(name));
    if (names.size + more.length <= NODES) more.forEach((name) => names.add(name));
  }
  const middle = SIZE / 2;
  const round = [...names].filter((name) => name !== peer).sort();
  const places = new Map();
  round.forEach((name, index) => {
    const turn = (360 * index) / round.length;
    const angle = (turn * Math.PI) / 180;
    places.set(name, { x: middle + RADIUS * Math.cos(angle), y: middle + RADIUS * Math.sin(angle), turn });
  });
  if (names.has(peer)) places.set(peer, { x: middle, y: middle, turn: null });
  return places;
}

function edge(pair, from, to) {
  const middle = SIZE / 2;
  const path = `M${from.x.toFixed(1)} ${from.y.toFixed(1)}Q${middle} ${middle} ${to.x.toFixed(1)} ${to.y.toFixed(1)}`;
  const kind = `edge ${pair.state} ${pair.age_s < NEW_S ? "new" : ""}`;
  const names = [pair.first, pair.second].map((key) => nodePeer(key).name);
  const caption = `${names.join(" and ")}, ${ago(pair.age_s)}, ${describeState(pair.state)[0]}`;
  return draw("path", { class: kind, d: path, "data-pair": names.join(" ") }, draw("title", {}, caption));
}
