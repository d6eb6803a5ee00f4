// The bytes of a tenant, and those of a device.

import { get } from "./api.js";
import { facts, make, number } from "./dom.js";

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
const PATHS = ["gateway", "exit", "relay", "other"];

// Return a tenant's totals, or the error. They need a quorum, and the rest of their page does not.
export function fetchUsage(tenant) {
  return get(`/v1/usage?${new URLSearchParams({ tenant })}`).then(([totals]) => totals, (error) => error);
}

export function usageFacts(totals) {
  const content = totals instanceof Error ? totals.message : facts(PATHS.map((path) => [path, inAndOut(totals[`${path}_in`], totals[`${path}_out`])]));
  const note = make("p", { class: "soft" }, "Bytes into and out of the operator's machines, since the tenant was added.");
  return [make("h2", {}, "Usage"), make("div", { class: "card stack", id: "usage" }, content, note)];
}

// Return a device's bytes as a text, or null if its gateway has reported none.
export async function fetchDeviceUsage({ name, tenant }) {
  const [row] = await get(`/v1/usage/devices?${new URLSearchParams({ tenant, name })}`).catch(() => []);
  return row?.reported_by ? `${inAndOut(row.reported_in, row.reported_out)}, as reported by its gateway` : null;
}

function inAndOut(bytesIn, bytesOut) {
  return `${size(bytesIn)} in, ${size(bytesOut)} out`;
}

function size(bytes) {
  const power = bytes ? Math.floor(Math.log2(bytes) / 10) : 0;
  return `${number(bytes / 1024 ** power)} ${UNITS[power]}`;
}
