// Keeps the keyboard's place when the focused element is removed or hidden, which would send it to the top of the page.

const trails = new Map(); // the last focused element with its ancestors, by whether it was in the dialog

function remember({ target }) {
  const trail = [];
  for (let element = target; element && element !== document.body; element = element.parentElement) trail.push(element);
  trails.set(target.closest("dialog") !== null, trail);
}

function restore() {
  const active = document.activeElement;
  const trail = trails.get(document.querySelector("dialog[open]") !== null);
  if (!trail?.length || trail[0].checkVisibility() || (active !== document.body && active?.checkVisibility())) return;
  const successors = trail.map((element) => (element.id ? document.getElementById(element.id) : element));
  const heir = successors.find((element) => element?.checkVisibility()) ?? document.querySelector("main");
  if (heir.tabIndex < 0) heir.tabIndex = -1; // Otherwise only a control can have the focus.
  heir.focus({ preventScroll: true });
}

export function keepFocus() {
  document.addEventListener("focusin", remember);
  document.addEventListener("pointerdown", ({ target }) => target.closest("dialog, button, tr[tabindex]") || trails.delete(false));
  new MutationObserver(restore).observe(document.body, { childList: true, subtree: true, attributeFilter: ["hidden", "open"] });
}
