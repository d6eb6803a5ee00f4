// The entry point of the web UI: navigation between views, polling, and the keyboard.

import * as address from "./address.js";
import * as api from "./api.js";
import { Audit } from "./audit.js";
import * as charts from "./charts.js";
import * as cluster from "./cluster.js";
import * as connection from "./connection.js";
import { Contacts } from "./contacts.js";
import * as dialogs from "./dialogs.js";
import { make, update } from "./dom.js";
import { Fleet } from "./fleet.js";
import { keepFocus } from "./focus.js";
import { Invitations } from "./invitations.js";
import * as panel from "./panel.js";
import { Peers } from "./peers.js";
import { AccessRules } from "./policy.js";
import * as session from "./session.js";
import * as signIn from "./sign_in.js";
import { tenantInput } from "./tenant_input.js";
import { Tenants } from "./tenants.js";
import * as timeline from "./timeline.js";
import { Tokens } from "./tokens.js";
import { Usage } from "./usage.js";

const STATUS_MS = 1000;
const TENANT_HEARTBEAT_MS = 2000;
const HISTORY_MS = 5000;
const REFRESH_MS = 5000; // the polling interval when no events arrive
const MIN_PAUSE_MS = 400; // between two refreshes, because events come in bursts
const PAUSE_FACTOR = 4; // A page pauses this many times as long as its refresh took, to spare a busy server.
const MAX_EVENTS = 1000; // events that are kept
const HOUR_MS = 3_600_000; // how long chart samples are kept

const main = document.getElementById("view");
const chip = document.getElementById("health");
const chooser = document.getElementById("chooser");
const [chosenInput, suggestions] = tenantInput("tenant", { placeholder: "All tenants", "aria-label": "Tenant", onchange: choose });
const known = { status: undefined, otherServers: [], fleet: null, samples: [], events: [] }; // The status is null while the server does not answer.

// By name, in the order of the navigation. `show` returns a view's elements, `refresh` queries the server again, and
// `draw` shows what is `known`. A view needs only the first. Its `label` replaces its name in the navigation.
let views = null;
let wake = () => {}; // ends the wait for the next refresh

function makeViews() {
  const fleet = new Fleet();
  const isStaff = !session.isTenant();
  const all = {
    fleet: { show: () => fleet.show(), refresh: () => fleet.refresh(), draw: () => fleet.draw(trouble(), known.events) },
    tenants: isStaff && new Tenants(),
    peers: new Peers(panel.open),
    invitations: new Invitations(),
    rules: new AccessRules(),
    audit: new Audit(),
    tokens: session.isAdmin() && new Tokens(),
    contacts: isStaff && new Contacts(panel.open),
    cluster: isStaff && { show: showCluster, refresh: fetchFleet, draw: () => update(main, clusterParts()) },
    usage: isStaff && new Usage(),
  };
  return Object.fromEntries(Object.entries(all).filter(([, view]) => view));
}

function showCluster() {
  fetchFleet().then(draw);
  return [];
}

function clusterParts() {
  if (known.status === undefined) return [];
  return [
    ...cluster.show(known.status, known.fleet?.by_status),
    make("h2", {}, "Failures and changes"),
    timeline.show(known.events.filter((event) => event.tenant === null), 6),
    make("h2", {}, "This server, the last hour"),
    charts.show(known.samples),
  ];
}

function trouble() {
  if (known.status === undefined) return null;
  const [kind, , sentence] = cluster.health(known.status);
  return kind === "good" ? null : sentence;
}

function viewName() {
  const name = address.view();
  return Object.hasOwn(views, name) ? name : "fleet";
}

function render() {
  for (const link of document.querySelectorAll("nav a")) {
    link.href = address.link(link.dataset.view);
    if (link.dataset.view === viewName()) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  const current = document.querySelector("nav [aria-current]");
  current.scrollIntoView({ block: "nearest", inline: "center" });
  document.title = [current.textContent, session.chosen(), "wgmap"].filter(Boolean).join(" · ");
  chosenInput.value = session.chosen() ?? "";
  main.replaceChildren(...views[viewName()].show());
  panel.refresh();
  draw();
}

function draw() {
  connection.draw(known.otherServers);
  if (connection.isStale()) known.status = null;
  if (known.status !== undefined) {
    const [kind, word] = cluster.health(known.status);
    chip.className = `chip ${kind}`;
    // A screen reader announces every write, even of the same text.
    if (chip.textContent !== word) chip.textContent = word;
  }
  chooser.hidden = session.isTenant() || !(session.seesSeveral || session.chosen());
  views[viewName()].draw?.();
}

function choose() {
  const tenant = chosenInput.value.trim().toLowerCase();
  chosenInput.value = tenant;
  if (viewName() === "tenants" && tenant) address.go("fleet", { tenant }); // That list always has all tenants.
  else location.hash = address.changed({ tenant, peer: "" });
}

// ----------------------------------------------------------------------------------- polling

function pause(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

function changed() {
  wake();
}

async function keepRefreshing() {
  for (;;) {
    const woken = new Promise((resolve) => (wake = resolve));
    const start = performance.now();
    if (!document.hidden) await refresh();
    await pause(Math.max(MIN_PAUSE_MS, Math.min(REFRESH_MS, PAUSE_FACTOR * (performance.now() - start))));
    await Promise.race([woken, pause(REFRESH_MS)]);
  }
}

async function refresh() {
  await session.refresh();
  // A dialog may be renaming or deleting the panel's peer.
  await Promise.all([views[viewName()].refresh?.(), dialogs.isOpen() || panel.refresh()]);
  draw();
}

async function keepPolling(poll, everyMs) {
  for (;;) {
    await poll();
    draw();
    await pause(everyMs);
  }
}

async function fetchStatus() {
  const wasStale = connection.isStale();
  const answer = await connection.heartbeat(session.isTenant() ? "/v1/whoami" : "/v1/status");
  if (answer && wasStale) changed();
  if (session.isTenant()) return;
  known.status = answer;
  if (answer) known.otherServers = answer.servers.map((server) => server.name).filter((name) => name !== answer.server);
}

// The number of peers in /v1/status includes those of shared gateways, so it would disagree with the other pages.
async function fetchFleet() {
  known.fleet = await api.get("/v1/fleet").catch(() => null);
}

// Fetch only new samples. If their numbers have gone back, the host has rebooted, and the old ones are dropped.
async function fetchHistory() {
  const last = known.samples.at(-1);
  const more = await api.get(`/v1/history${last ? `?after=${last.number}` : ""}`).catch(() => []);
  if (!more.length) return;
  const kept = last && more[0].number > last.number ? known.samples : [];
  const from = Date.parse(more.at(-1).time) - HOUR_MS;
  known.samples = [...kept, ...more].filter((sample) => Date.parse(sample.time) >= from);
}

function onEvent(event) {
  known.events.push(event);
  if (known.events.length > MAX_EVENTS) known.events.shift();
  changed();
}

function onConnection(events) {
  known.events = events;
  changed();
}

// ---------------------------------------------------------------------------------- keyboard

function help() {
  const keys = [
    [`1 to ${Math.min(9, Object.keys(views).length)}`, "the views, from left to right"],
    ["/", "search"],
    ["j k, arrows", "next and previous row"],
    ["Enter", "open a row"],
    ["Esc", "close"],
    ["t", "light or dark"],
    ["?", "this help"],
  ];
  const rows = keys.flatMap(([key, what]) => [make("dt", {}, make("kbd", {}, key)), make("dd", {}, what)]);
  dialogs.tell("Keyboard shortcuts", make("dl", { class: "facts" }, rows));
}

function pressed(event) {
  if (event.key === "Escape" && !dialogs.isOpen() && panel.close()) return;
  if (event.ctrlKey || event.metaKey || event.altKey || dialogs.isOpen() || event.target.closest("input, select, textarea")) return;
  const numbered = Object.keys(views)[event.key - 1];
  if (numbered) address.go(numbered);
  else if (event.key === "t") theme();
  else if (event.key === "?") help();
  else if (event.key === "/") search();
  else return;
  event.preventDefault();
}

function search() {
  if (views[viewName()].input) return views[viewName()].input.focus();
  window.addEventListener("hashchange", () => views.peers.input.focus(), { once: true });
  address.go("peers");
}

function theme() {
  const dark = matchMedia("(prefers-color-scheme: dark)").matches;
  const shown = document.documentElement.dataset.theme ?? (dark ? "dark" : "light");
  document.documentElement.dataset.theme = shown === "dark" ? "light" : "dark";
  localStorage.setItem("wgmap-theme", document.documentElement.dataset.theme);
}

// ------------------------------------------------------------------------------------- start

// Nothing else is requested until the caller's rights are known.
async function startSession() {
  for (;;) {
    try {
      return await session.start();
    } catch (error) {
      if (error.askedForSignIn) continue; // The dialog has asked for another token.
      main.replaceChildren(dialogs.outcome("bad", `${error.message}; trying again`));
      await pause(STATUS_MS);
    }
  }
}

function showHeader() {
  const links = Object.keys(views).map((name) => make("a", { "data-view": name }, views[name].label ?? name[0].toUpperCase() + name.slice(1)));
  document.querySelector("nav").replaceChildren(...links);
  chooser.append(chosenInput, suggestions);
  if (session.isTenant()) chip.replaceWith(make("span", { class: "chip plain", id: "own-tenant" }, session.chosen()));
}

function onNavigation({ oldURL, newURL }) {
  if (address.isSameView(oldURL, newURL)) return panel.refresh(); // The list keeps its rows and its place.
  render();
  main.focus({ preventScroll: true });
  window.scrollTo(0, 0);
}

const kept = localStorage.getItem("wgmap-theme");
if (kept === "dark" || kept === "light") document.documentElement.dataset.theme = kept;
document.getElementById("theme").addEventListener("click", theme);
if (api.hasCode()) await api.exchangeCode();
// A new link for the same port differs only in its fragment, so the browser does not load the page again.
window.addEventListener("hashchange", () => api.hasCode() && location.reload());
await signIn.start(() => views !== null);
await startSession();
await session.refresh();
views = makeViews();
showHeader();
signIn.offerSignOut();
keepFocus();
dialogs.onClose(changed); // The stream of events may be down.
document.addEventListener("keydown", pressed);
document.addEventListener("visibilitychange", changed);
window.addEventListener("hashchange", onNavigation);
render();
pause(MIN_PAUSE_MS).then(keepRefreshing);
api.follow(onEvent, onConnection);
keepPolling(fetchStatus, session.isTenant() ? TENANT_HEARTBEAT_MS : STATUS_MS);
setInterval(() => connection.isStale() && draw(), STATUS_MS); // A request for the status may hang, or await a sign-in.
if (!session.isTenant()) keepPolling(fetchHistory, HISTORY_MS);
