// The traffic counters of a tenant and of a device.

import { get } from "./api.js";
import { facts, make, number } from "./dom.js";

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
const GUIDE = "https://github.com/wgmap/wgmap/blob/main/docs/customers/usage.md";

// Return a tenant's totals, or the error. They need a quorum, and the rest of their page does not.
export function fetchUsage(tenant) {
  return get(`/v1/usage?${new URLSearchParams({ tenant })}`).then(([totals]) => totals, (error) => error);
}

// The counters "other" are left out. They count a gateway's traffic again on its way to a host, and any
// unauthenticated client can raise them.
export function usageFacts(totals) {
  const content = totals instanceof Error ? totals.message : facts(usageRows(totals));
  const note = make(
    "p",
    { class: "soft" },
    "Bytes into and out of the operator's machines since the tenant was added, so a month's bill is the difference between two readings. ",
    "The Internet exit is not added, because a device's Internet traffic is already counted at the gateway. ",
    "That of hosts with the agent counts only as exit. ",
    make("a", { href: GUIDE, target: "_blank", rel: "noreferrer" }, "How usage is counted"),
  );
  return [make("h2", {}, "Usage"), make("div", { class: "card stack", id: "usage" }, content, note)];
}

function usageRows(totals) {
  const billable = inAndOut(totals.gateway_in + totals.relay_in, totals.gateway_out + totals.relay_out);
  return [
    ["to bill (gateway + relay)", make("b", { id: "billable" }, billable)],
    ["gateway, for devices", inAndOut(totals.gateway_in, totals.gateway_out)],
    ["relay, between hosts", inAndOut(totals.relay_in, totals.relay_out)],
    ["Internet exit", inAndOut(totals.exit_in, totals.exit_out)],
  ];
}

// Return a device's traffic counters as text, or null if its gateway has reported none.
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
