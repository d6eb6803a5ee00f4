// The page on which people unlock and lock their own devices, and make a new file for one.

import * as api from "./api.js";
import { generateKeyPair, reveal, withOwnFile } from "./device_file.js";
import { outcome, tell } from "./dialogs.js";
import { chip, duration, make, update } from "./dom.js";
import { ask } from "./forms.js";
import * as oidc from "./oidc.js";

const DEVICES = "/../v1/my/devices"; // The page is one level below the API.
const POLL_MS = 5000;
const READ_TIMEOUT_MS = 10_000;
const MAX_SIGN_IN_AGE_S = 600; // An unlock counts from the sign-in, so the provider must not reuse an old one.
const TIME = new Intl.DateTimeFormat(undefined, { weekday: "short", day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", timeZoneName: "short" });
const STATES = { unlocked: ["unlocked", "good"], locked: ["locked", "warn"], moved: ["locked here", "warn"], suspended: ["suspended", "bad"], ended: ["ended", "bad"] };

const list = document.getElementById("devices");
const signOut = document.getElementById("sign-out");
let failure = await oidc.start();
let asked = 0; // a request counter; only the latest request's response is shown
let isSignedOut = false;

function time(text) {
  return TIME.format(new Date(text));
}

function sentence(text) {
  return `${text[0].toUpperCase()}${text.slice(1)}.`;
}

async function signIn(demands = {}) {
  const settings = await oidc.fetchSettings().catch((error) => error);
  if (!settings || settings instanceof Error) return tell("No sign-in", outcome("bad", "The sign-in is not available. Try again later, or ask your help desk to unlock your device."));
  const acr = settings.acr_values && { acr_values: settings.acr_values };
  return oidc.begin(settings, { max_age: MAX_SIGN_IN_AGE_S, ...acr, ...demands });
}

function offerSignIn(_, refusal) {
  isSignedOut = true;
  signOut.hidden = true;
  if (refusal && oidc.noteRefusal()) failure = refusal;
  list.replaceChildren(
    failure ? outcome("bad", `Not signed in: ${failure}.`) : make("p", { class: "soft" }, "Sign in with your second factor to unlock your devices."),
    make("div", {}, make("button", { id: "provider", class: "primary", type: "button", onclick: () => signIn() }, "Sign in")),
  );
}

async function refresh() {
  const request = ++asked;
  const answer = await api.get(DEVICES, { timeoutMs: READ_TIMEOUT_MS }).catch((error) => error);
  if (request !== asked || isSignedOut) return;
  const hasFailed = answer instanceof Error;
  document.body.classList.toggle("stale", hasFailed);
  document.getElementById("stale").textContent = hasFailed ? `This page may be out of date: ${answer.message}.` : "";
  if (hasFailed) return;
  signOut.hidden = false;
  const none = answer.devices.length ? [] : [make("p", {}, "You have no device yet. Ask your help desk for one.")];
  update(list, [make("p", { class: "soft" }, "Signed in as ", make("bdi", {}, answer.owner)), ...answer.devices.map(card), ...none]);
}

function explanation(device) {
  const connection = device.address ? `It is connecting from ${device.address}.` : "It is not connected. Turn the tunnel on in the WireGuard app.";
  switch (device.state) {
    case "unlocked":
      return `It works until ${time(device.unlocked_until)}: ${duration(device.left_s)} left. ${connection}`;
    case "moved":
      return `It is connecting from another address now, ${device.address}. Unlock it only if you have changed networks.`;
    case "ended":
      return `Its access has ended on ${time(device.until)}.`;
    case "suspended":
      return "Ask your help desk about it.";
    default:
      return connection;
  }
}

// The revision is an attribute, so that a card is redrawn with the values that its buttons send.
function card(device) {
  return make(
    "section",
    { class: "card stack", "data-device": device.name, "data-revision": device.revision },
    make("div", { class: "status" }, make("b", {}, device.name), chip(...STATES[device.state]), make("bdi", { class: "soft" }, device.description)),
    make("p", {}, explanation(device)),
    device.in_two_places ? outcome("bad", "Its file is in use in two places. If you have not copied it, choose “New file”.") : null,
    device.until && device.state !== "ended" ? make("p", { class: "soft" }, `Its access ends on ${time(device.until)}.`) : null,
    ["ended", "suspended"].includes(device.state) ? null : make("div", { class: "status" }, buttons(device)),
  );
}

function buttons(device) {
  const button = (action, text, onclick, isPrimary = false) => make("button", { type: "button", "data-action": action, class: isPrimary ? "primary" : null, onclick }, text);
  const lock = device.unlocked_until ? button("lock", "Lock", (event) => send(event, device, "lock")) : null;
  const needsUnlock = device.state !== "unlocked";
  const again = button("sign-in", needsUnlock ? "Sign in again to unlock" : "Sign in again to extend", () => signIn({ prompt: "login" }), needsUnlock);
  if (!device.can_unlock_until) return [again, lock];
  const isUseful = device.address && (needsUnlock || device.can_unlock_until > device.unlocked_until);
  const unlock = button("unlock", `Unlock until ${time(device.can_unlock_until)}`, (event) => send(event, device, "unlock", { address: device.address }, device.revision), true);
  const otherwise = needsUnlock ? null : again;
  return [isUseful ? unlock : otherwise, lock, device.can_get_file ? button("key", "New file", () => newFile(device)) : null];
}

function path(device, action) {
  return `${DEVICES}/${encodeURIComponent(device.name)}/${action}`;
}

async function send({ target }, device, action, body = {}, revision = null) {
  target.disabled = true;
  const error = await api.change("POST", path(device, action), body, revision).then(() => null, (problem) => problem);
  if (error && !error.askedForSignIn) {
    const text = error.status === 412 ? "it has just been changed. Look at it again" : error.message;
    tell(`${device.name} ${error.isUnanswered ? "may not be" : "is not"} ${action}ed`, outcome("bad", sentence(text)));
  }
  await refresh();
  target.disabled = false;
  if (!error) list.querySelector(`[data-device="${device.name}"] button`)?.focus();
}

function newFile(device) {
  let pair = null; // It stays, so that a request whose answer was lost can be repeated.
  ask({
    title: `Make a new file for ${device.name}?`,
    parts: [make("p", { class: "soft" }, "Its present file stops working for good. Import the new one into the WireGuard app, turn the tunnel on, and unlock it here.")],
    verb: "Make it",
    subject: "this device",
    submit: async () => {
      pair ??= await generateKeyPair();
      const answer = await api.change("POST", path(device, "key"), { key: pair.publicKey }, device.revision);
      reveal(withOwnFile(answer, {}), pair.privateKey);
      refresh();
    },
  });
}

async function poll() {
  if (!document.hidden) await refresh();
  if (!isSignedOut) setTimeout(poll, POLL_MS);
}

signOut.addEventListener("click", oidc.signOut);
// A phone hides the page while its owner turns the tunnel on.
document.addEventListener("visibilitychange", () => document.hidden || isSignedOut || refresh());
api.onSignIn(offerSignIn);
poll();
