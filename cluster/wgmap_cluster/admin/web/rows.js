// Keyboard navigation in tables, and redrawing their rows without losing the focus or a click.

// Find the current row of a key: its element may have been replaced.
export function rowOf(key) {
  return key ? document.querySelector(`tr[data-key="${CSS.escape(key)}"]`) : null;
}

// Show these rows in a table's body. A key that is already shown keeps its element, because the browser
// drops a click if the element is replaced while the button is down.
export function redraw(body, rows) {
  const focused = document.activeElement;
  const shown = new Map([...body.children].map((row) => [row.dataset.key, row]));
  const wanted = rows.map((row) => {
    const old = shown.get(row.dataset.key);
    shown.delete(row.dataset.key);
    if (old) updateCells(old, row);
    return old ?? row;
  });
  const kept = new Set(wanted);
  for (const row of [...body.children]) if (!kept.has(row)) row.remove();
  wanted.forEach((row, index) => {
    if (body.children[index] !== row) body.insertBefore(row, body.children[index] ?? null);
  });
  if (body.contains(focused)) focused.focus({ preventScroll: true }); // Moving a row takes its focus.
}

function updateCells(old, row) {
  [...row.cells].forEach((cell, index) => {
    if (!cell.isEqualNode(old.cells[index])) old.cells[index].replaceChildren(...cell.childNodes);
  });
}

// Move the focus from the search field into the table, and between rows with j, k and the arrow keys. `settled` resolves
// when the rows are those of the typed text. An Enter that comes before that is meant for the first of those.
export function walked(input, table, body, settled) {
  let waiting = null;
  input.addEventListener("keydown", async (event) => {
    if (event.key !== "ArrowDown" && event.key !== "Enter") return;
    event.preventDefault();
    if (waiting) {
      waiting.opens ||= event.key === "Enter";
      return;
    }
    const keys = (waiting = { text: input.value, opens: false });
    await settled();
    waiting = null;
    if (input.value !== keys.text || document.activeElement !== input) return;
    body.firstElementChild?.focus();
    if (keys.opens) body.firstElementChild?.click();
  });
  table.addEventListener("keydown", (event) => {
    const step = { ArrowDown: 1, j: 1, ArrowUp: -1, k: -1 }[event.key];
    const row = event.target.closest("tr");
    if (!step || !row) return;
    event.preventDefault();
    (step > 0 ? row.nextElementSibling : row.previousElementSibling ?? input)?.focus();
  });
}
