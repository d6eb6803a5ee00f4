// Compares and merges texts by lines, with the package node-diff. A text's `base` is the one from which it was made.

import { make } from "./dom.js";
import { loadLibrary } from "./libraries.js";

const CONTEXT_LINES = 2;
const BEGINS_A_TABLE = /^(?:[ \t]*(?:#.*)?\n)*[ \t]*\[/; // Other lines belong to the rule above them.

// Return the library, which the other functions need, or undefined.
export function loadDiff() {
  return loadLibrary("diff.js", "Diff");
}

// Return the lines that a text removes from its base, and those that it adds, with their neighbours.
export function changedLines(library, base, text) {
  const { hunks } = library.structuredPatch("", "", terminated(base), terminated(text), "", "", { context: CONTEXT_LINES });
  const lines = hunks.flatMap((hunk) => [`@@ line ${hunk.oldStart}`, ...hunk.lines]);
  return lines.map((line) => make({ "+": "ins", "-": "del" }[line[0]] ?? "span", {}, `${line}\n`));
}

// Return a text with the changes of both, and its number of conflicts. Where both have changed the same lines, it has
// both versions between the marks of diff3, which no policy accepts. Rules that both have added are all kept.
export function merge(library, base, mine, theirs) {
  const old = linesOf(base);
  const sides = [mine, theirs].map((text) => editsOf(library, old, linesOf(text)));
  const merged = [];
  let conflicts = 0;
  let position = 0;
  for (const { start, end, edits } of regionsOf(sides.flat())) {
    const [own, other] = sides.map((side) => applied(old, start, end, edits.filter((edit) => side.includes(edit))));
    const before = old.slice(start, end).join("");
    merged.push(old.slice(position, start).join(""));
    position = end;
    if (own === other || other === before) merged.push(own);
    else if (own === before) merged.push(other);
    else if (start === end && [own, other].every((text) => BEGINS_A_TABLE.test(text))) merged.push(other, own);
    else {
      merged.push(`<<<<<<< yours\n${own}=======\n${other}>>>>>>> theirs\n`);
      conflicts++;
    }
  }
  return { text: merged.join("") + old.slice(position).join(""), conflicts };
}

function terminated(text) {
  return text.replace(/\r\n?/g, "\n").replace(/[^\n]$/, "$&\n"); // A text area has no other line ends.
}

function linesOf(text) {
  return terminated(text).match(/[^\n]*\n/g) ?? [];
}

// Return the runs of old lines, from `start` to before `end`, that are replaced by `lines`.
function editsOf(library, old, lines) {
  const edits = [];
  let position = 0;
  for (const { added, removed, value } of library.diffArrays(old, lines)) {
    if ((added || removed) && edits.at(-1)?.end !== position) edits.push({ start: position, end: position, lines: [] });
    if (added) edits.at(-1).lines = edits.at(-1).lines.concat(value);
    else position += value.length;
    if (removed) edits.at(-1).end = position;
  }
  return edits;
}

// Group the edits that overlap or touch.
function regionsOf(edits) {
  const regions = [];
  for (const edit of edits.toSorted((a, b) => a.start - b.start)) {
    if (!(regions.at(-1)?.end >= edit.start)) regions.push({ start: edit.start, end: edit.end, edits: [] });
    regions.at(-1).end = Math.max(regions.at(-1).end, edit.end);
    regions.at(-1).edits.push(edit);
  }
  return regions;
}

// Return the old lines from `start` to before `end`, after these edits of one side.
function applied(old, start, end, edits) {
  const parts = edits.map((edit, index) => old.slice(edits[index - 1]?.end ?? start, edit.start).join("") + edit.lines.join(""));
  return parts.join("") + old.slice(edits.at(-1)?.end ?? start, end).join("");
}
