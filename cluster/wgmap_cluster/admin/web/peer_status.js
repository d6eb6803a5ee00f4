// The one state that the web UI shows for a peer. The API calls it `status`, and counts peers by it in `by_status`.

import { chip } from "./dom.js";

export const STATUS_LABELS = { online: "online", offline: "offline", never_connected: "never connected", suspended: "suspended", revoked: "revoked" };
const COLOURS = { online: "good", offline: "bad", suspended: "warn", revoked: "bad" };

export function statusChip({ status }) {
  return chip(STATUS_LABELS[status], COLOURS[status]);
}

// Return the number of peers that every page shows. It leaves out revoked peers, and those of shared gateways.
export function peerCount(byStatus) {
  return byStatus.online + byStatus.offline + byStatus.never_connected + byStatus.suspended;
}
