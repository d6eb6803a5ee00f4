// Puts the API's refusals into a form's own words, and finds the field that each is about.

import { splitWords } from "./dom.js";
import { controlsOf, labelOf } from "./fields.js";

const FIELD_PATH = /^(?:\w+\.)*?([a-z_]+)(?:\.\d+)*: (.*)$/s; // such as "prefixes.1: ..." or "file_options.dns.0: ..."
const COMMAND_OR_OPTION = /wgmap[\w-]* [^;,()]*|--([a-z-]+)/g; // A whole command keeps its options.
const ELSEWHERE = { "max-peers": "peer quota", "max-bytes": "memory quota", "max-mappings": "mapping quota", "max-tenants": "limit of tenants" };

// Return { text, control } for an error. The control is undefined if the error concerns no single field.
export function explain(error, form, subject) {
  if (error.status === 412) return { text: `Not done: somebody else has changed ${subject} meanwhile. Cancel, and look at it again.` };
  if (error.isUnanswered) return { text: "This server did not answer, so the change may or may not have been made. It is safe to try again." };
  const controls = controlsOf(form);
  const find = (name) => controls.find((control) => [name, `${name}s`, `${name}es`].includes(control.name));
  const message = error.message.replace(COMMAND_OR_OPTION, (whole, option) => {
    if (!option) return whole;
    const control = find(option.replaceAll("-", "_"));
    return control ? `“${labelOf(control)}”` : (ELSEWHERE[option] ?? option.replaceAll("-", " "));
  });
  const [, name, reason] = FIELD_PATH.exec(message) ?? [];
  const control = name && find(name);
  if (control) return { text: `${labelOf(control)}: ${reason}`, control };
  return { text: message[0].toUpperCase() + message.slice(1), control: quotedIn(message, controls) };
}

// Return the first text field of which a message repeats a word.
function quotedIn(message, controls) {
  const words = new Set(message.split(/[\s,;'"()]+/).map((word) => word.replace(/:$/, "").toLowerCase()));
  const candidates = controls.filter((control) => ["text", "textarea"].includes(control.type) && control.name !== "description" && !control.disabled);
  const quoted = candidates.filter((control) => splitWords(control.value.toLowerCase()).some((word) => words.has(word)));
  // Many messages name the tenant or the peer beside their real subject.
  return quoted.find((control) => !["tenant", "name"].includes(control.name)) ?? quoted.find((control) => words.has(control.name));
}
