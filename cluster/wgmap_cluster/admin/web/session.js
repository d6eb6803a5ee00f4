// The caller's permissions, the tenants that it sees, and the one that it has chosen.
//
// The permissions only decide what the page offers and requests. The server enforces them.

import * as address from "./address.js";
import { get, page } from "./api.js";

export const DEFAULT_TENANT = "default";

export let rights = null; // the response of /v1/whoami; the owners' page has none
export let seesSeveral = false; // whether the caller sees more than one tenant
let isSuspended = false; // whether the caller is limited to a suspended tenant

export async function start() {
  rights = await get("/v1/whoami");
}

// Reload the caller's tenants. After a failure the last response stays.
export async function refresh() {
  const answer = await page("/v1/tenants?limit=1").catch(() => null);
  if (!answer) return;
  seesSeveral = answer.total > 1;
  isSuspended = isTenant() && answer.rows.some((row) => row.suspended);
}

export function isTenant() {
  return rights.tenant !== null;
}

export function mayOperate() {
  return rights.role !== "read" && !isSuspended;
}

export function isAdmin() {
  return rights.role === "admin" && !isTenant();
}

// Return the name of the tenant to which the views are limited, or null for all.
export function chosen() {
  return rights?.tenant ?? (address.get("tenant") || null);
}

// Return the chosen tenant or else the only one, or null if the caller has yet to choose.
export function chosenOrOnly() {
  return chosen() ?? (seesSeveral ? null : DEFAULT_TENANT);
}

// Return a peer's name, with its tenant if the caller sees several. A dialog's title also names its draft.
export function fullName(peer) {
  return seesSeveral ? `${peer.name} in tenant ${peer.tenant}` : peer.name;
}

// Return whether the views show the rows of a tenant.
export function includes(tenant) {
  return chosen() === null || tenant === chosen();
}

// Return a query with these parameters, limited to the chosen tenant.
export function query(parameters = {}) {
  return new URLSearchParams(chosen() === null ? parameters : { ...parameters, tenant: chosen() });
}
