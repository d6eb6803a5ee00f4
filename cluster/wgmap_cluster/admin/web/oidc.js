// Signing in at an OpenID Connect provider, by the code flow with PKCE (RFC 7636).
//
// The page gets the ID token from the provider itself, and sends it to the server as a bearer
// token. Only this tab stores it.

import * as api from "./api.js";

const ATTEMPT_KEY = "wgmap-attempt"; // the secrets of a sign-in, while the tab is at the provider
const RENEWAL_KEY = "wgmap-renewal"; // the refresh token, and the time to use it
const ASK_AGAIN_KEY = "wgmap-ask-again"; // Without it, the provider would silently sign the last person in again.
const RENEW_AFTER = 0.8; // of a token's lifetime
const MAX_RENEW_AFTER_S = 3600;
const MAX_ID_TOKEN_KB = 16; // as in oidc/discovery.py
const TIMEOUT_MS = 10_000;
const RETRY_MS = 15_000;
const PAGE = location.origin + location.pathname; // the redirect URI

let renewing = null;

// Complete a sign-in after the redirect from the provider, and renew its token from now on. Returns why it failed, or null.
export async function start() {
  api.beforeRequests(() => (renewing ??= renewIfDue().finally(() => (renewing = null))));
  const answer = new URLSearchParams(location.search);
  if (!answer.has("state")) return null;
  return complete(answer).then(() => null, (error) => error.message);
}

// Return the provider's settings, or null if there is none. Throws if the server cannot reach the provider.
export async function fetchSettings() {
  const response = await fetch("./sign-in", { signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => null);
  const settings = await response?.json().catch(() => null);
  if (settings && !response.ok) throw new Error(settings.detail);
  return settings ?? null;
}

// Return whether the refused token came from the provider. If it is still valid, the person may have another account.
export function noteRefusal() {
  const renewal = stored(RENEWAL_KEY);
  if (Date.now() < renewal?.expiresAt) store(ASK_AGAIN_KEY, true);
  return renewal !== null;
}

export function forget() {
  sessionStorage.removeItem(RENEWAL_KEY);
}

export async function signOut() {
  const renewal = stored(RENEWAL_KEY);
  sessionStorage.clear();
  store(ASK_AGAIN_KEY, true);
  document.body.style.display = "none"; // The provider may be slow to answer.
  if (renewal) await revoke(renewal);
  location.reload();
}

// Revoke the refresh token (RFC 7009), because duplicates of the tab and the browser's files have
// copies of it.
async function revoke({ settings, token }) {
  if (!token || !settings.revocation_endpoint) return;
  const body = new URLSearchParams({ client_id: settings.client_id, token });
  await fetch(settings.revocation_endpoint, { method: "POST", body, keepalive: true, signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => null);
}

// Go to the provider. `demands` are further parameters of the request.
export async function begin(settings, demands = {}) {
  const attempt = { settings, state: randomText(), nonce: randomText(), verifier: randomText(), place: location.hash };
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(attempt.verifier));
  const parameters = {
    response_type: "code",
    client_id: settings.client_id,
    scope: settings.scope,
    redirect_uri: PAGE,
    state: attempt.state,
    nonce: attempt.nonce,
    code_challenge: base64url(new Uint8Array(digest)),
    code_challenge_method: "S256",
    ...demands,
  };
  if (stored(ASK_AGAIN_KEY)) parameters.prompt = "login";
  const url = new URL(settings.authorization_endpoint);
  for (const [name, value] of Object.entries(parameters)) url.searchParams.set(name, value);
  store(ATTEMPT_KEY, attempt);
  location.assign(url);
}

async function complete(answer) {
  const attempt = stored(ATTEMPT_KEY);
  sessionStorage.removeItem(ATTEMPT_KEY);
  history.replaceState(null, "", PAGE + (attempt?.place ?? ""));
  if (answer.get("state") !== attempt?.state) throw new Error("this tab did not begin that sign-in");
  const { settings } = attempt;
  if (answer.has("iss") && answer.get("iss") !== settings.issuer) throw new Error("another provider has answered"); // RFC 9207
  if (answer.has("error")) throw new Error(answer.get("error_description") ?? answer.get("error"));
  const tokens = await fetchTokens(settings, { grant_type: "authorization_code", code: answer.get("code"), redirect_uri: PAGE, code_verifier: attempt.verifier });
  if (claimsOf(tokens.id_token).nonce !== attempt.nonce) throw new Error("the ID token belongs to another sign-in");
  sessionStorage.removeItem(ASK_AGAIN_KEY);
  keep(settings, tokens);
}

// After a failure the old token stays, until the server refuses it.
async function renewIfDue() {
  const renewal = stored(RENEWAL_KEY);
  if (!renewal?.token || Date.now() < renewal.dueAt) return;
  const tokens = await fetchTokens(renewal.settings, { grant_type: "refresh_token", refresh_token: renewal.token }).catch(() => null);
  if (!stored(RENEWAL_KEY)) return; // The person has signed out meanwhile.
  if (tokens) keep(renewal.settings, { refresh_token: renewal.token, ...tokens });
  else store(RENEWAL_KEY, { ...renewal, dueAt: Date.now() + RETRY_MS });
}

async function fetchTokens(settings, grant) {
  const body = new URLSearchParams({ client_id: settings.client_id, ...grant });
  const response = await fetch(settings.token_endpoint, { method: "POST", body, signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => null);
  if (!response) throw new Error(`the provider does not answer, or does not allow the web origin ${location.origin}`);
  const tokens = await response.json();
  if (!tokens.id_token) throw new Error(tokens.error_description ?? tokens.error ?? "the provider gave no ID token");
  if (tokens.id_token.length > MAX_ID_TOKEN_KB * 1024) throw new Error(`the ID token has over ${MAX_ID_TOKEN_KB} KB; ask an operator to have the provider send fewer groups`);
  return tokens;
}

function keep(settings, tokens) {
  const { iat, exp } = claimsOf(tokens.id_token);
  const lifetimeS = exp - iat; // This machine's clock may differ from the provider's.
  const dueAt = Date.now() + 1000 * Math.min(RENEW_AFTER * lifetimeS, MAX_RENEW_AFTER_S);
  store(RENEWAL_KEY, { settings, token: tokens.refresh_token, dueAt, expiresAt: Date.now() + 1000 * lifetimeS });
  api.keep(tokens.id_token);
}

// Read a token without verifying it; the server does that.
function claimsOf(token) {
  return JSON.parse(atob(token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/")));
}

function randomText() {
  return base64url(crypto.getRandomValues(new Uint8Array(32)));
}

function base64url(bytes) {
  return btoa(String.fromCharCode(...bytes)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

function store(key, value) {
  sessionStorage.setItem(key, JSON.stringify(value));
}

function stored(key) {
  return JSON.parse(sessionStorage.getItem(key));
}
