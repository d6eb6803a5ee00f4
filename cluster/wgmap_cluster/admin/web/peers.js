// The list of peers. The server filters and sorts it, and returns one page at a time.

import { page } from "./api.js";
import { addDeviceButton } from "./devices.js";
import { textInput } from "./dialogs.js";
import { chip, counted, dateAndTime, described, make, number, select, splitWords, words } from "./dom.js";
import { addGroupButton } from "./groups.js";
import { inviteButton } from "./invitations.js";
import * as session from "./session.js";
import { List, tenantColumn } from "./tables.js";

const MAX_WORDS = 4; // prefixes or tags in a row; the panel has all
const STATES = ["registered", "enrolled", "active", "suspended", "revoked"];
const KINDS = [["", "any kind"], ["host", "hosts"], ["group", "groups"], ["device", "devices"]];
const PRESENCES = [["", "online or not"], ["true", "online"], ["false", "offline"], ["never", "never joined"]];
export const CONNECTIONS = { direct: "direct", nat: "behind NAT", relay: "relayed" };

// A group is neither online nor offline, so it shows its kind instead.
export function presenceChip(peer) {
  if (peer.kind === "group") return chip(peer.kind, "plain");
  if (peer.revoked) return null;
  if (peer.online === null) return chip(peer.kind === "host" ? "never joined" : "never connected");
  return peer.online ? chip("online", "good") : chip("offline", "bad");
}

// Return the time at which an offline peer was last heard, and null for other peers.
export function lastSeen(peer) {
  return peer.online === false ? make("time", { datetime: peer.last_seen, title: peer.last_seen }, dateAndTime(peer.last_seen)) : null;
}

export function stateChip(peer) {
  return chip(peer.state, { suspended: "warn", revoked: "bad" }[peer.state] ?? "plain");
}

function membership(peer) {
  return peer.group && `${peer.kind === "device" ? "device of" : "member of"} ${peer.group}`;
}

export class Peers extends List {
  // `open` is called with a chosen peer.
  constructor(open) {
    const columns = [
      ["Name", (peer) => described(peer.name, peer.description), "name"],
      ...tenantColumn(),
      ["Presence", presenceChip, "bare"],
      ["State", stateChip, "bare"],
      ["Prefixes", (peer) => words(peer.prefixes, "mono", MAX_WORDS), "bare line"],
      ["Tags", (peer) => words(peer.tags, "tag", MAX_WORDS), "bare line"],
      ["Agent", (peer) => words([peer.version, CONNECTIONS[peer.connection], membership(peer)].filter(Boolean), "soft")],
      ["Last seen", lastSeen, "short"],
    ];
    const filters = {
      kind: select({ id: "kind", "aria-label": "Kind" }, KINDS),
      online: select({ id: "online", "aria-label": "Online or offline" }, PRESENCES),
      state: select({ id: "state", "aria-label": "State" }, [["", "any state"], ...STATES.map((state) => [state, state])]),
      tags: textInput("tag", { placeholder: "With tags", "aria-label": "With all of these tags" }),
    };
    super({ title: "Peers", noun: "peer", hint: "Search by name, description, tag, address or key", columns, filters, open });
    this.revoked = 0; // the number of listed peers that are counted apart
  }

  action() {
    return [addGroupButton(), addDeviceButton(), inviteButton()];
  }

  // No other page counts revoked peers among the peers, so a list that one may compare with them counts them apart.
  async fetchRows(limit, signal) {
    const isWhole = Object.keys(this.wanted()).every((name) => name === "kind");
    const [loaded, revoked] = await Promise.all([super.fetchRows(limit, signal), isWhole ? page(`${this.path(1)}&state=revoked`, { signal }) : null]);
    this.revoked = revoked?.total ?? 0;
    return loaded;
  }

  countText({ total }) {
    const count = counted(total - this.revoked, this.wanted().kind ?? this.noun);
    return this.revoked ? `${count}, and ${number(this.revoked)} revoked` : count;
  }

  key(peer) {
    return `${peer.name},${peer.tenant}`;
  }

  path(limit) {
    const { tags = "", ...filters } = this.wanted();
    const query = session.query({ limit, ...filters });
    // "site=" is on the way to "site=berlin", and the API would refuse it.
    for (const tag of splitWords(tags)) query.append("tag", tag.replace(/=$/, ""));
    return `/v1/peers?${query}`;
  }
}
