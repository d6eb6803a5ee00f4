// Helpers that create elements and format values. Strings become text nodes, so API data never becomes markup.

export function make(name, attributes = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (key.startsWith("on")) element.addEventListener(key.slice(2), value);
    else if (key === "class") element.className = value;
    else element.setAttribute(key, value === true ? "" : value);
  }
  element.append(...children.flat().filter((child) => child !== null && child !== undefined));
  return element;
}

// Replace an element's children. Unchanged children are kept, with their focus, selection and
// listeners. A child that fills itself later has a `data-live` of its own, so that no lookalike stays in its place.
export function update(parent, children) {
  children.forEach((child, index) => {
    const old = parent.children[index];
    if (!old) parent.append(child);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
  });
  while (parent.children.length > children.length) parent.lastElementChild.remove();
}

export function draw(name, attributes = {}, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children);
  return element;
}

export function chip(text, kind = "") {
  return make("span", { class: `chip ${kind}` }, text);
}

// Show a name above its description. <bdi> keeps a right-to-left text from reordering its neighbours.
export function described(name, description) {
  return [name, description ? make("small", { class: "description" }, make("bdi", {}, description)) : null];
}

export function mono(text) {
  return text ? make("span", { class: "mono" }, text) : null;
}

// Show up to `most` texts, each with the class `kind`. Returns null if there are none.
export function words(texts, kind, most = Infinity) {
  if (!texts.length) return null;
  const rest = texts.length > most ? make("span", { class: "soft" }, `+${texts.length - most}`) : null;
  return make("span", { class: "words" }, texts.slice(0, most).map((text) => make("span", { class: kind }, text)), rest);
}

export function splitWords(text) {
  return text.split(/[\s,]+/).filter(Boolean);
}

// Make the options of a menu from pairs of a value and a text.
export function options(pairs) {
  return pairs.map(([value, text]) => make("option", { value }, text));
}

export function select(attributes, pairs) {
  return make("select", attributes, options(pairs));
}

export function column(name) {
  return make("th", { scope: "col" }, name);
}

export function facts(pairs) {
  const list = make("dl", { class: "facts" });
  for (const [name, value] of pairs) {
    list.append(make("dt", {}, name), make("dd", {}, value ?? "–"));
  }
  return list;
}

const SHORT = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });

export function number(value) {
  return value === null || value === undefined ? "–" : SHORT.format(value);
}

export function counted(count, noun) {
  return `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
}

const SIZE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

export function size(bytes) {
  const power = bytes ? Math.floor(Math.log2(bytes) / 10) : 0;
  return `${number(bytes / 1024 ** power)} ${SIZE_UNITS[power]}`;
}

export function duration(seconds) {
  for (const [unit, size] of [["d", 86400], ["h", 3600], ["min", 60]]) {
    if (seconds >= 2 * size) return `${Math.round(seconds / size)} ${unit}`;
  }
  return `${Math.round(seconds)} s`;
}

export function ago(seconds) {
  return seconds === null || seconds === undefined ? "never" : `${duration(seconds)} ago`;
}

// Format a time as 2026-12-28 09:30:00, in the browser's time zone, which it names. The locale sv-SE has this format.
export function dateAndTime(time) {
  return time ? new Date(time).toLocaleString("sv-SE", { timeZoneName: "shortOffset" }) : "–";
}

// Format a time as 09:30:00, in the browser's time zone.
export function clockTime(time) {
  return new Date(time).toLocaleTimeString("sv-SE");
}

const RELATIVE = new Intl.RelativeTimeFormat("en");
const UNITS_S = [["year", 365 * 86400], ["month", 30 * 86400], ["day", 86400], ["hour", 3600], ["minute", 60]];

// Show a time as "3 hours ago" or "in 30 days", with the exact time as its tooltip.
// Seconds are left out, because the text would change in every redraw, which closes the tooltip.
export function relativeTime(time) {
  const seconds = (Date.parse(time) - Date.now()) / 1000;
  const [unit, size] = UNITS_S.find(([, length]) => Math.abs(seconds) >= length) ?? [];
  const text = unit ? RELATIVE.format(Math.round(seconds / size), unit) : "just now";
  return make("time", { datetime: time, title: dateAndTime(time) }, text);
}

export function took(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  return seconds < 0.001 ? `${Math.round(seconds * 1e6)} µs` : `${SHORT.format(seconds * 1e3)} ms`;
}
