// The fields of forms. A control's name is that of its field in the API, so that a refusal finds its place.

import { make, splitWords } from "./dom.js";
import { EXAMPLES, localText, parseEnd } from "./times.js";

const HOUR_S = 3600;

let notes = 0;

export function field(label, control, hint = null) {
  return make("label", { class: "field" }, make("span", { class: "label" }, label), control, hint && make("small", { class: "soft" }, hint));
}

// `hint` continues the label after a colon.
export function checkField(label, control, hint = null) {
  return make("label", { class: "check" }, control, make("span", {}, make("span", { class: "label" }, label), hint && `: ${hint}`));
}

export function pair(...fields) {
  return make("div", { class: "pair" }, fields);
}

function named(id) {
  return { id, name: id.replaceAll("-", "_") };
}

export function textInput(id, attributes = {}) {
  return make("input", { ...named(id), autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...attributes });
}

// Return a text field whose value is a list of words.
export function listInput(id, attributes = {}) {
  return textInput(id, { "data-list": true, ...attributes });
}

export function numberInput(id, attributes = {}) {
  return make("input", { ...named(id), type: "number", min: 1, ...attributes });
}

// Return a field for a number of hours, whose value is in seconds.
export function hoursInput(id, attributes = {}) {
  return numberInput(id, { "data-hours": true, min: 0, step: "any", ...attributes });
}

export function untilField() {
  const { timeZone } = Intl.DateTimeFormat().resolvedOptions();
  return field("Access until", textInput("until", { placeholder: "no end" }), `Such as ${EXAMPLES}, in the zone ${timeZone}. A day is included.`);
}

export function checkbox(id, attributes = {}) {
  return make("input", { ...named(id), type: "checkbox", ...attributes });
}

export function controlsOf(form) {
  return [...form.elements].filter((control) => control.name);
}

export function labelOf(control) {
  return control.closest("label").querySelector(".label").textContent;
}

// Return what a control holds, as it was typed.
export function typedIn(control) {
  return control.type === "checkbox" ? control.checked : control.value;
}

// Put a value of the API into a control.
export function fillFromApi(control, value) {
  if ("hours" in control.dataset) fill(control, value / HOUR_S);
  else fill(control, control.name === "until" && value ? localText(value) : value);
}

// Put a text, a list, or a result of `typedIn` into a control.
export function fill(control, value) {
  if (control.type === "checkbox") control.checked = Boolean(value);
  else control.value = Array.isArray(value) ? value.join(control.type === "textarea" ? "\n" : " ") : (value ?? "");
  control.dispatchEvent(new Event("change"));
}

// Return these controls as the fields of a request. An empty number is 0.
export function bodyOf(controls) {
  return Object.fromEntries(controls.map((control) => [control.name, valueOf(control)]));
}

function valueOf(control) {
  if (control.type === "checkbox") return control.checked;
  if ("hours" in control.dataset) return Math.round(HOUR_S * control.value);
  if (control.name === "until" && control.value.trim()) {
    const end = new Date(parseEnd(control.value.trim()).setMilliseconds(0));
    control.value = localText(end); // A repeated request must not count a duration anew.
    return end.toISOString();
  }
  if (control.type === "number") return Number(control.value);
  return "list" in control.dataset ? splitWords(control.value) : control.value.trim();
}

// Show a message below a control. `kind` is "bad" or "warn".
export function addNote(control, kind, text) {
  const note = make("small", { id: `note-${++notes}`, class: `note outcome ${kind}` }, text);
  control.closest("label").append(note);
  control.setAttribute("aria-describedby", note.id);
  control.setAttribute("aria-invalid", kind === "bad");
  return note;
}

export function removeNotes(form) {
  for (const note of form.querySelectorAll(".note")) note.remove();
  for (const control of controlsOf(form)) control.removeAttribute("aria-invalid");
}
