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

export function draw(name, attributes = {}, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children);
  return element;
}

export function chip(text, kind = "") {
  return make("span", { class: `chip ${kind}` }, text);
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

export function ago(seconds) {
  if (seconds === null || seconds === undefined) return "never";
  for (const [unit, size] of [["d", 86400], ["h", 3600], ["min", 60]]) {
    if (seconds >= 2 * size) return `${Math.round(seconds / size)} ${unit} ago`;
  }
  return `${Math.round(seconds)} s ago`;
}

export function took(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  return seconds < 0.001 ? `${Math.round(seconds * 1e6)} µs` : `${SHORT.format(seconds * 1e3)} ms`;
}
