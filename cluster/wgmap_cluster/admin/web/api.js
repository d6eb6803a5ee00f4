// The client of the admin API on the server that served this page. The token is stored only in this tab.

const TOKEN_KEY = "wgmap-token";
const CODE = "#once="; // in the link that `wgmap ui` prints
const STREAM_MARKS = new Set(["started", "dropped"]); // the first and the last line of a stream

export class Problem extends Error {
  constructor(status, detail) {
    super(detail);
    this.status = status;
    this.askedForSignIn = false;
  }
}

let signIn = async () => {};
let renew = async () => {};

export function onSignIn(callback) {
  signIn = callback;
}

export function beforeRequests(callback) {
  renew = callback;
}

export function keep(token) {
  sessionStorage.setItem(TOKEN_KEY, token);
}

export function hasCode() {
  return location.hash.startsWith(CODE);
}

// Exchange the link's single-use code for a token. If that fails, the tab keeps the token it has.
export async function exchangeCode() {
  const headers = { Authorization: `Bearer ${location.hash.slice(CODE.length)}` };
  history.replaceState(null, "", location.pathname);
  const response = await fetch("./session", { method: "POST", headers }).catch(() => null);
  if (response?.ok) keep((await response.json()).token);
}

async function request(path, options = {}) {
  await renew();
  const headers = { ...options.headers };
  const token = sessionStorage.getItem(TOKEN_KEY);
  // fetch throws for a header that is not Latin-1, and the page would never ask for another token.
  if (token) headers.Authorization = `Bearer ${token.replace(/[^!-~]/g, "?")}`;
  let response;
  try {
    // The URL is relative, because a reverse proxy may serve the page below any path.
    response = await fetch(`.${path}`, { ...options, headers, cache: "no-store" });
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new Problem(0, "this server does not answer");
  }
  if (response.ok) return response;
  const refusal = await problem(response);
  // The status is 429 and not 401 if unauthenticated clients at this address have sent many wrong tokens.
  const challenge = response.headers.get("WWW-Authenticate");
  if (challenge) {
    refusal.askedForSignIn = true;
    const needsLink = challenge === 'Bearer realm="ui"';
    await signIn(needsLink, token && refusal.message);
  }
  throw refusal;
}

async function problem(response) {
  const text = await response.text();
  try {
    return new Problem(response.status, JSON.parse(text).detail);
  } catch {
    return new Problem(response.status, text.trim() || response.statusText);
  }
}

export async function get(path, options) {
  return (await request(path, options)).json();
}

// Save a response as a file. A plain link would lack the token.
export async function download(path, name) {
  const href = URL.createObjectURL(await (await request(path)).blob());
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

// Send a write request. A revision goes into If-Match, so a stale one gets 412 Precondition Failed.
export async function change(method, path, body = {}, revision = null) {
  const headers = { "Content-Type": "application/json" };
  if (revision !== null) headers["If-Match"] = `"${revision}"`;
  return (await request(path, { method, headers, body: JSON.stringify(body) })).json();
}

// Return the URL of a peer, or of an action on it. Names are unique only within a tenant.
export function peerPath({ name, tenant }, action = "") {
  return `/v1/peers/${encodeURIComponent(name)}${action}?tenant=${encodeURIComponent(tenant)}`;
}

export function tenantPath(name) {
  return `/v1/tenants/${encodeURIComponent(name)}`;
}

// Fetch one page of a list: its rows, the total count (or null), and the URL of the next page (or null).
export async function page(path, options) {
  const response = await request(path, options);
  const link = /<([^>]+)>; rel="next"/.exec(response.headers.get("Link") ?? "");
  return {
    rows: await response.json(),
    total: response.headers.has("Total-Count") ? Number(response.headers.get("Total-Count")) : null,
    next: link ? path.split("?")[0] + new URL(link[1], response.url).search : null,
  };
}

async function recent() {
  const text = await (await request("/v1/events?hide_managed=1&newest=1000")).text();
  return text.split("\n").filter(Boolean);
}

// Stream events until the tab is closed, and reconnect after a failure. `connected` gets the recent events, and `each` all later ones.
// The page lists again instead of sending Last-Event-ID, which a server without a quorum could not answer.
export async function follow(each, connected) {
  for (;;) {
    const stream = new AbortController();
    try {
      const reader = (await request("/v1/events?follow=1&hide_managed=1", { signal: stream.signal })).body.getReader();
      const listed = await recent(); // The stream is open already, so the two overlap and leave no gap.
      connected(listed.map((line) => JSON.parse(line)));
      await lines(reader, (line) => {
        const event = JSON.parse(line);
        if (!STREAM_MARKS.has(event.event) && !listed.includes(line)) each(event);
      });
    } catch {
      stream.abort(); // The loop reconnects below.
    }
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}

async function lines(reader, each) {
  const decoder = new TextDecoder();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const parts = (rest + decoder.decode(value, { stream: true })).split("\n");
    rest = parts.pop();
    parts.filter(Boolean).forEach(each);
  }
}
