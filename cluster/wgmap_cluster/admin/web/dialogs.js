// The modal dialog. While it shows a secret or lacks the answer to a change, only its own buttons close it, and the
// browser asks before it leaves the page.

import { make } from "./dom.js";
import * as session from "./session.js";

const dialog = document.getElementById("dialog");
const SECRET = "[data-secret]";
const HELD = `${SECRET}, [aria-busy=true], [data-lost-answer]`;

function isHeld() {
  return dialog.querySelector(HELD) !== null;
}

// A browser lets a page refuse "cancel" only once, so Esc is stopped before it, and any other way is undone.
addEventListener("keydown", (event) => event.key === "Escape" && isHeld() && event.preventDefault());
dialog.addEventListener("cancel", (event) => isHeld() && event.preventDefault());
dialog.addEventListener("close", () => {
  if (dialog.open) return;
  if (isHeld()) dialog.showModal();
  else close();
});
addEventListener("beforeunload", (event) => isHeld() && event.preventDefault());

export function isOpen() {
  return dialog.open;
}

export function close() {
  dialog.close();
  if (!dialog.hasChildNodes()) return;
  dialog.replaceChildren(); // It may have an invitation or a private key.
  dialog.dispatchEvent(new Event("emptied"));
}

export function onClose(callback) {
  dialog.addEventListener("emptied", callback);
}

export function closed() {
  return new Promise((resolve) => dialog.addEventListener("emptied", resolve, { once: true }));
}

// Replace the dialog's content. If that is a secret, wait until it has been closed.
export async function show(...parts) {
  while (dialog.querySelector(SECRET)) await closed();
  dialog.replaceChildren(...parts);
  if (!dialog.open) dialog.showModal();
  dialog.scrollTop = 0;
  dialog.querySelector(":is(input, textarea, button):enabled")?.focus({ preventScroll: true });
}

export function heading(text) {
  return make("h1", { id: "dialog-title" }, text);
}

export function actions(...buttons) {
  return make("div", { class: "actions" }, buttons);
}

function message(title, parts, isSecret) {
  const done = make("button", { type: "button", id: "done", onclick: close }, "Done");
  return show(make("div", { class: "stack", "data-secret": isSecret }, heading(title), parts, actions(done)));
}

// Show a message with only a close button.
export function tell(title, ...parts) {
  return message(title, parts, false);
}

// Show what cannot be shown a second time.
export function tellSecret(title, ...parts) {
  return message(title, parts, true);
}

export function outcome(kind, text) {
  return make("p", { class: `outcome ${kind}` }, text);
}

export function warnings(texts) {
  return texts.map((text) => outcome("warn", text));
}

// Say which servers have confirmed a change. A tenant is not shown their names.
export function confirmations({ confirmed, unconfirmed }) {
  const kind = unconfirmed.length ? "warn" : "good";
  if (session.isTenant()) return outcome(kind, unconfirmed.length ? "Not all servers have confirmed it yet." : "All servers have confirmed it.");
  const missing = unconfirmed.length ? `; not yet confirmed by ${unconfirmed.join(", ")}` : "";
  return outcome(kind, `It is confirmed by ${confirmed.join(", ") || "no server"}${missing}.`);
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
