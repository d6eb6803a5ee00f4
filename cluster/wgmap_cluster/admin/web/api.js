// The client of the admin API on the server that served this page. The token is stored only in this tab.

const TOKEN_KEY = "wgmap-token";
const CODE = "#once="; // in the link that `wgmap ui` prints
const STREAM_MARKS = new Set(["started", "dropped"]); // the first and the last line of a stream
const READ_TIMEOUT_MS = 30_000;
const CHANGE_TIMEOUT_MS = 150_000; // Both are those of the command.
const STREAM_SILENCE_MS = 15_000; // The server sends a blank line every 5 s.
const UNANSWERED = [0, 502, 504]; // The last two are a proxy's.

export class Problem extends Error {
  constructor(status, detail) {
    super(detail);
    this.status = status;
    this.isUnanswered = UNANSWERED.includes(status);
    this.askedForSignIn = false;
  }
}

let signIn = async () => {};
let renew = async () => {};
const underWay = { reads: new AbortController(), changes: new AbortController() };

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
  const response = await fetch("./session", { method: "POST", headers, signal: AbortSignal.timeout(READ_TIMEOUT_MS) }).catch(() => null);
  if (response?.ok) keep((await response.json()).token);
}

// Give up the requests that are under way, because the server does not answer.
export function abandon({ withChanges }) {
  for (const kind of withChanges ? ["reads", "changes"] : ["reads"]) {
    underWay[kind].abort();
    underWay[kind] = new AbortController();
  }
}

// Send a request, and return what `read` makes of its response. `timeoutMs` covers both, and is null for a stream.
async function request(path, read, { timeoutMs = READ_TIMEOUT_MS, ...options } = {}) {
  await renew();
  const headers = { ...options.headers };
  const token = sessionStorage.getItem(TOKEN_KEY);
  // fetch throws for a header that is not Latin-1, and the page would never ask for another token.
  if (token) headers.Authorization = `Bearer ${token.replace(/[^!-~]/g, "?")}`;
  const signals = [options.signal, underWay[options.method ? "changes" : "reads"].signal, timeoutMs && AbortSignal.timeout(timeoutMs)];
  let response, refusal;
  try {
    // The URL is relative, because a reverse proxy may serve the page below any path.
    response = await fetch(`.${path}`, { ...options, headers, signal: AbortSignal.any(signals.filter(Boolean)), cache: "no-store" });
    if (response.ok) return await read(response);
    refusal = await problem(response);
  } catch {
    throw new Problem(0, "this server does not answer");
  }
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
    // A proxy's page is markup, and says nothing more than its status.
    const isPlain = response.headers.get("Content-Type")?.startsWith("text/plain");
    return new Problem(response.status, (isPlain && text.trim()) || `the server answers with the status ${response.status}`);
  }
}

function asJson(response) {
  return response.json();
}

export function get(path, options) {
  return request(path, asJson, options);
}

// Save a response as a file. A plain link would lack the token.
export async function download(path, name) {
  const href = URL.createObjectURL(await request(path, (response) => response.blob(), { timeoutMs: CHANGE_TIMEOUT_MS }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

// Send a write request. A revision goes into If-Match, so a stale one gets 412 Precondition Failed.
// Any request may be a repetition, by the person or the browser, so one whose change is in effect already succeeds.
export function change(method, path, body = {}, revision = null) {
  const headers = { "Content-Type": "application/json", "Wgmap-Repetition": "true" };
  if (revision !== null) headers["If-Match"] = `"${revision}"`;
  return request(path, asJson, { method, headers, body: JSON.stringify(body), timeoutMs: CHANGE_TIMEOUT_MS });
}

// Return the URL of a peer, or of an action on it. Names are unique only within a tenant.
export function peerPath({ name, tenant }, action = "") {
  return `/v1/peers/${encodeURIComponent(name)}${action}?tenant=${encodeURIComponent(tenant)}`;
}

export function groupPath({ name, tenant }) {
  return `/v1/groups/${encodeURIComponent(name)}?tenant=${encodeURIComponent(tenant)}`;
}

export function tenantPath(name) {
  return `/v1/tenants/${encodeURIComponent(name)}`;
}

// Fetch one page of a list: its rows, the total count (or null), and the URL of the next page (or null).
export async function page(path, options) {
  const [response, rows] = await request(path, async (answer) => [answer, await answer.json()], options);
  const link = /<([^>]+)>; rel="next"/.exec(response.headers.get("Link") ?? "");
  return {
    rows,
    total: response.headers.has("Total-Count") ? Number(response.headers.get("Total-Count")) : null,
    next: link ? path.split("?")[0] + new URL(link[1], response.url).search : null,
  };
}

async function recent() {
  const text = await request("/v1/events?hide_managed=1&newest=1000", (response) => response.text());
  return text.split("\n").filter(Boolean);
}

// Stream events until the tab is closed, and reconnect after a failure. `connected` gets the recent events, and `each` all later ones.
// The page lists again instead of sending Last-Event-ID, which a server without a quorum could not answer.
export async function follow(each, connected) {
  for (;;) {
    const stream = new AbortController();
    let watchdog;
    const expectMore = () => {
      clearTimeout(watchdog);
      watchdog = setTimeout(() => stream.abort(), STREAM_SILENCE_MS);
    };
    try {
      expectMore();
      const reader = await request("/v1/events?follow=1&hide_managed=1", (response) => response.body.getReader(), { signal: stream.signal, timeoutMs: null });
      const listed = await recent(); // The stream is open already, so the two overlap and leave no gap.
      connected(listed.map((line) => JSON.parse(line)));
      await lines(reader, expectMore, (line) => {
        const event = JSON.parse(line);
        if (!STREAM_MARKS.has(event.event) && !listed.includes(line)) each(event);
      });
    } catch {
      stream.abort(); // The loop reconnects below.
    }
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}

async function lines(reader, onChunk, each) {
  const decoder = new TextDecoder();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    onChunk();
    const parts = (rest + decoder.decode(value, { stream: true })).split("\n");
    rest = parts.pop();
    parts.filter(Boolean).forEach(each);
  }
}
