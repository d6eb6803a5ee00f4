// The caller's rights, the tenants that it sees, and the one that it has chosen.
//
// The rights only decide what the page offers and asks for. The server enforces them.

import { get } from "./api.js";

const CHOICE_KEY = "wgmap-tenant";

export let rights = null; // the answer of /v1/whoami
export let tenants = new Map(); // the rows of /v1/tenants, by name
export let chosen = null; // the name of a tenant, or null for all

export async function start() {
  rights = await get("/v1/whoami");
  const stored = sessionStorage.getItem(CHOICE_KEY);
  chosen = rights.tenant ?? (stored || null);
}

export function isTenant() {
  return rights.tenant !== null;
}

export function mayOperate() {
  return rights.role !== "read" && !(isTenant() && tenants.get(rights.tenant)?.suspended);
}

export function choose(tenant) {
  chosen = tenant;
  sessionStorage.setItem(CHOICE_KEY, tenant ?? "");
}

export async function loadTenants() {
  tenants = new Map((await get("/v1/tenants")).map((row) => [row.name, row]));
  if (!isTenant() && !tenants.has(chosen)) choose(null); // It may have been deleted.
}

// Return the name of a tenant, or its number if it has none.
export function label(tenant) {
  return tenants.get(tenant)?.name ?? (tenant === rights.tenant && rights.tenant_name ? rights.tenant_name : String(tenant));
}

// Return the same for use outside a column that is headed "Tenant".
export function title(tenant) {
  return label(tenant) === String(tenant) ? `tenant ${tenant}` : label(tenant);
}

// Return [value, text] for each tenant: the default first, the others in natural order.
export function choices() {
  const order = new Intl.Collator("en", { numeric: true });
  const pairs = [...tenants.keys()].map((tenant) => [tenant, tenant]);
  return pairs.sort(([a, first], [b, second]) => (b === "default") - (a === "default") || order.compare(first, second));
}

// Return a query with these parameters, limited to the chosen tenant.
export function query(parameters = {}) {
  return new URLSearchParams(chosen === null ? parameters : { ...parameters, tenant: chosen });
}
