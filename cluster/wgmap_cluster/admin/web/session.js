// The caller's rights, the instances that it sees, and the one that it has chosen.
//
// The rights only decide what the page offers and asks for. The server enforces them.

import { get } from "./api.js";

const CHOICE_KEY = "wgmap-instance";

export let rights = null; // the answer of /v1/whoami
export let instances = new Map(); // the rows of /v1/instances, by number
export let chosen = null; // the number of an instance, or null for all

export async function start() {
  rights = await get("/v1/whoami");
  const stored = sessionStorage.getItem(CHOICE_KEY);
  chosen = rights.instance ?? (stored ? Number(stored) : null);
}

export function isTenant() {
  return rights.instance !== null;
}

export function mayOperate() {
  return rights.role !== "read" && !(isTenant() && instances.get(rights.instance)?.suspended);
}

export function choose(instance) {
  chosen = instance;
  sessionStorage.setItem(CHOICE_KEY, instance ?? "");
}

export async function loadInstances() {
  instances = new Map((await get("/v1/instances")).map((row) => [row.instance, row]));
  if (!isTenant() && !instances.has(chosen)) choose(null); // It may have been deleted.
}

// Return the name of an instance, or its number if it has none.
export function label(instance) {
  return instances.get(instance)?.name ?? (instance === rights.instance && rights.instance_name ? rights.instance_name : String(instance));
}

// Return the same for use outside a column that is headed "Instance".
export function title(instance) {
  return label(instance) === String(instance) ? `instance ${instance}` : label(instance);
}

// Return [number, title] for each instance: 0 first, the others in natural order.
export function choices() {
  const order = new Intl.Collator("en", { numeric: true });
  const pairs = [...instances.keys()].map((instance) => [instance, title(instance)]);
  return pairs.sort(([a, first], [b, second]) => (b === 0) - (a === 0) || order.compare(first, second));
}

// Return a query with these parameters, limited to the chosen instance.
export function query(parameters = {}) {
  return new URLSearchParams(chosen === null ? parameters : { ...parameters, instance: chosen });
}
