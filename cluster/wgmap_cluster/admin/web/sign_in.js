// The staff's sign-in dialog: with an API token, or at the company's OpenID Connect provider.

import * as api from "./api.js";
import * as dialogs from "./dialogs.js";
import { make } from "./dom.js";
import * as oidc from "./oidc.js";

let asking = null;
let failure = null; // the error of the redirect back from the provider

// Complete a sign-in after the redirect from the provider, and handle refused tokens from now on.
// `hasData` tells whether the page shows any.
export async function start(hasData) {
  api.onSignIn((needsLink, refusal) => (asking ??= ask(needsLink, refusal, hasData).then(() => (asking = null))));
  failure = await oidc.start();
}

export function offerSignOut() {
  document.querySelector("header").append(make("button", { id: "sign-out", class: "quiet", type: "button", onclick: oidc.signOut }, "Sign out"));
}

// Ask for a sign-in, or for a new link. The promise is resolved when the dialog closes.
async function ask(needsLink, refusal, hasData) {
  if (needsLink) {
    await dialogs.show(dialogs.heading("This link is no longer valid"), make("p", { class: "soft" }, "A link works once, for one tab, until you sign out. Get a new one with: wgmap ui"));
    return dialogs.closed();
  }
  const form = tokenForm(hasData);
  form.prepend(dialogs.heading("Sign in"), ...complaints(refusal));
  await dialogs.show(form);
  offerProvider(form);
  return dialogs.closed();
}

function complaints(refusal) {
  if (failure) return [dialogs.outcome("bad", `Not signed in: ${failure}.`)];
  if (!refusal) return [];
  return [dialogs.outcome("bad", oidc.noteRefusal() ? `Not signed in: ${refusal}.` : "The last token is wrong, revoked or expired.")];
}

function tokenForm(hasData) {
  const input = make("input", { type: "password", id: "token", autocomplete: "off", "aria-label": "Token" });
  const onsubmit = (event) => {
    event.preventDefault();
    failure = null;
    oidc.forget();
    api.keep(input.value.trim());
    dialogs.close();
    if (hasData()) location.reload(); // The new token may be another tenant's, so nothing of this page may stay.
  };
  const hint = make("p", { class: "soft" }, "Enter the API token that the operator has given you. Only this tab stores it.");
  return make("form", { onsubmit }, hint, input, dialogs.actions(make("button", { class: "primary" }, "Use the token")));
}

// Put the provider's button above the token's field, which must work without waiting for the provider.
async function offerProvider(form) {
  const settings = await oidc.fetchSettings().catch((error) => error);
  if (!settings) return;
  const hint = form.querySelector(".soft");
  if (settings instanceof Error) return hint.before(dialogs.outcome("warn", `No single sign-on: ${settings.message}.`));
  const button = make("button", { id: "provider", class: "primary", type: "button", onclick: () => oidc.begin(settings) }, `Sign in with ${new URL(settings.issuer).hostname}`);
  form.querySelector("button").classList.remove("primary");
  hint.before(button);
}
