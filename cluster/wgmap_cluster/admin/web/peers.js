// The list of peers. The server filters and sorts it, and returns one page at a time.

import { page } from "./api.js";
import { addDeviceButton } from "./devices.js";
import { counted, described, mono, number, relativeTime, select, splitWords, words } from "./dom.js";
import { textInput } from "./fields.js";
import { addGroupButton } from "./groups.js";
import { inviteButton } from "./invitations.js";
import { barrierChip } from "./locks.js";
import { STATUS_LABELS, statusChip } from "./peer_status.js";
import * as session from "./session.js";
import { List, tenantColumn } from "./tables.js";

const MAX_WORDS = 4; // prefixes or tags in a row; the panel has all
const MANAGED = "managed"; // The peers of shared gateways are the operator's, so only this choice of a kind lists them.
const KINDS = [["", "any kind"], ["host", "hosts"], ["group", "groups"], ["device", "devices"], [MANAGED, "shared gateways"]];
// The API's "direct" means that the host is not behind NAT. Other VPNs use that word for "not relayed".
export const CONNECTIONS = { direct: "public", nat: "behind NAT", relay: "relayed" };

// Return the time at which an offline peer was last seen, and null for other peers.
export function lastSeen(peer) {
  return peer.online === false ? relativeTime(peer.last_seen) : null;
}

function details(peer) {
  const membership = peer.group && `${peer.kind === "device" ? "device of" : "member of"} ${peer.group}`;
  const connection = peer.status === "online" && CONNECTIONS[peer.connection]; // A mapping outlasts its host by hours.
  const texts = [peer.kind === "group" && "group", connection, membership, peer.owner, peer.version && `agent ${peer.version}`];
  return words(texts.filter(Boolean), "soft");
}

export class Peers extends List {
  // `open` is called with a chosen peer.
  constructor(open) {
    const columns = [
      ["Name", (peer) => described(peer.name, peer.description), "name"],
      ...tenantColumn(),
      ["State", (peer) => [statusChip(peer), barrierChip(peer)], "bare"],
      ["DNS name", (peer) => mono(peer.dns_name), "bare line dns"],
      ["Prefixes", (peer) => words(peer.prefixes, "mono", MAX_WORDS), "bare line"],
      ["Tags", (peer) => words(peer.tags, "tag", MAX_WORDS), "bare line"],
      ["Details", details, "bare details"],
      ["Last seen", lastSeen, "short"],
    ];
    const filters = {
      kind: select({ id: "kind", "aria-label": "Kind" }, KINDS),
      status: select({ id: "state", "aria-label": "State" }, [["", "any state"], ...Object.entries(STATUS_LABELS)]),
      tags: textInput("tag", { placeholder: "With tags", "aria-label": "With all of these tags" }),
    };
    super({ title: "Peers", noun: "peer", hint: "Search by name, description, tag, address or key", columns, filters, open });
    this.revoked = 0; // the number of listed peers that are counted separately
  }

  action() {
    return [addGroupButton(), addDeviceButton(), inviteButton()];
  }

  // Other pages leave revoked peers out of their totals, so this list counts them separately to
  // stay comparable.
  async fetchRows(limit, signal) {
    const isWhole = Object.keys(this.wanted()).every((name) => name === "kind");
    const [loaded, revoked] = await Promise.all([super.fetchRows(limit, signal), isWhole ? page(`${this.path(1)}&status=revoked`, { signal }) : null]);
    this.revoked = revoked?.total ?? 0;
    return loaded;
  }

  countText({ total }) {
    const { kind = this.noun } = this.wanted();
    const count = counted(total - this.revoked, kind === MANAGED ? "gateway peer" : kind);
    return this.revoked ? `${count}, and ${number(this.revoked)} revoked` : count;
  }

  key(peer) {
    return `${peer.name},${peer.tenant}`;
  }

  path(limit) {
    const { tags = "", kind, ...filters } = this.wanted();
    const query = session.query({ limit, managed: kind === MANAGED, ...filters });
    if (kind && kind !== MANAGED) query.set("kind", kind);
    // "site=" is a half-typed "site=berlin", and the API would refuse it.
    for (const tag of splitWords(tags)) query.append("tag", tag.replace(/=$/, ""));
    return `/v1/peers?${query}`;
  }
}
