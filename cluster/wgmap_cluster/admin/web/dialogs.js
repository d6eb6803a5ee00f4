// The modal dialog, and forms in it that make one request.

import { make } from "./dom.js";
import * as session from "./session.js";

const dialog = document.getElementById("dialog");
// What a closed dialog showed must not stay in the page: it may be an invitation or a private key.
dialog.addEventListener("close", () => dialog.open || dialog.replaceChildren());

export function isOpen() {
  return dialog.open;
}

export function close() {
  dialog.close();
}

export function onClose(callback) {
  dialog.addEventListener("close", callback);
}

export function closed() {
  return new Promise((resolve) => dialog.addEventListener("close", resolve, { once: true }));
}

export function show(...parts) {
  dialog.replaceChildren(...parts);
  if (!dialog.open) dialog.showModal();
  dialog.querySelector("input, textarea, button")?.focus();
}

export function heading(text) {
  return make("h1", { id: "dialog-title" }, text);
}

export function actions(...buttons) {
  return make("div", { class: "actions" }, buttons);
}

// Show a message dialog with only a close button.
export function tell(title, ...parts) {
  show(make("form", { method: "dialog" }, heading(title), parts, actions(make("button", { id: "done" }, "Done"))));
}

export function outcome(kind, text) {
  return make("p", { class: `outcome ${kind}` }, text);
}

// Say which servers have confirmed a change. A tenant is not shown their names.
export function confirmations({ confirmed, unconfirmed }) {
  const kind = unconfirmed.length ? "warn" : "good";
  if (session.isTenant()) return outcome(kind, unconfirmed.length ? "Not all servers have confirmed it yet." : "All servers have confirmed it.");
  const missing = unconfirmed.length ? `; not yet confirmed by ${unconfirmed.join(", ")}` : "";
  return outcome(kind, `It is confirmed by ${confirmed.join(", ") || "no server"}${missing}.`);
}

export function field(label, control, hint = null) {
  return make("label", { class: "field" }, make("span", {}, label), control, hint && make("small", { class: "soft" }, hint));
}

export function textInput(id, attributes = {}) {
  return make("input", { id, autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...attributes });
}

// Return the elements that show a secret, with a button that copies it.
export function secretText(label, text, rows) {
  const area = make("textarea", { id: "secret", class: "mono", rows, readonly: true, "aria-label": label, onfocus: () => area.select() }, text);
  const result = make("span", { class: "soft", role: "status", id: "copied" });

  async function copy() {
    try {
      await navigator.clipboard.writeText(text);
      result.textContent = "Copied.";
    } catch {
      area.select();
      result.textContent = "The browser refused. Copy the selected text yourself.";
    }
  }

  return [area, make("div", { class: "status" }, make("button", { type: "button", id: "copy", class: "primary", onclick: copy }, "Copy"), result)];
}

// Show a form. `submit` makes the request, and then closes or replaces the dialog. If it throws, the form stays and
// shows why. With `confirmation`, the button works only once that text has been typed. `subject` is what the
// request changes.
export function ask({ title, parts, verb, submit, isDangerous = false, confirmation = null, subject = "this peer" }) {
  const button = make("button", { id: "submit", class: isDangerous ? "danger sure" : "primary" }, verb);
  const cancel = make("button", { type: "button", onclick: close }, "Cancel");
  const failure = make("div", { role: "alert" });
  const typed = confirmation === null ? null : textInput("sure", { oninput: () => enable() });
  let isBusy = false;

  function enable() {
    cancel.disabled = isBusy; // The request cannot be cancelled once it is sent.
    button.disabled = isBusy || (typed !== null && typed.value !== confirmation);
  }

  async function onsubmit(event) {
    event.preventDefault();
    isBusy = true;
    enable();
    failure.replaceChildren();
    try {
      await submit();
    } catch (error) {
      failure.replaceChildren(outcome("bad", explain(error, subject)));
    }
    isBusy = false;
    enable();
  }

  enable();
  const sure = typed && field("Type the peer's name to confirm", typed);
  show(make("form", { onsubmit }, heading(title), parts, sure, failure, actions(cancel, button)));
}

function explain(error, subject) {
  if (error.status === 412) return `Not done: somebody else has changed ${subject} meanwhile. Cancel, and look at it again.`;
  if (error.status === 0) return "This server did not answer, so the change may or may not have been made.";
  return error.message;
}
