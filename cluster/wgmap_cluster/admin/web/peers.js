// The list of peers. The server filters and sorts it, and returns one page at a time.

import { addDeviceButton } from "./devices.js";
import { textInput } from "./dialogs.js";
import { ago, chip, make, select, splitWords, words } from "./dom.js";
import { inviteButton } from "./invitations.js";
import * as session from "./session.js";
import { List, tenantColumn } from "./tables.js";

const MAX_WORDS = 4; // prefixes or tags in a row; the panel has all
const STATES = ["registered", "enrolled", "active", "suspended", "revoked"];
const KINDS = [["", "any kind"], ["host", "hosts"], ["group", "groups"], ["device", "devices"]];
export const CONNECTIONS = { direct: "direct", nat: "behind NAT", relay: "relayed" };

// Only hosts talk to the servers, so a group or a device shows its kind instead.
export function presenceChip(peer) {
  if (peer.kind !== "host") return chip(peer.kind, "plain");
  if (peer.revoked) return null;
  return peer.online ? chip("online", "good") : chip("offline");
}

export function stateChip(peer) {
  return chip(peer.state, { suspended: "warn", revoked: "bad" }[peer.state] ?? "plain");
}

function membership(peer) {
  return peer.group && `${peer.kind === "device" ? "through" : "member of"} ${peer.group}`;
}

export class Peers extends List {
  // `open` is called with a chosen peer.
  constructor(open) {
    const columns = [
      ["Name", (peer) => peer.name, "name"],
      ...tenantColumn(),
      ["Host", presenceChip, "bare"],
      ["State", stateChip, "bare"],
      ["Prefixes", (peer) => words(peer.prefixes, "mono", MAX_WORDS), "bare line"],
      ["Tags", (peer) => words(peer.tags, "tag", MAX_WORDS), "bare line"],
      ["Agent", (peer) => words([peer.version, CONNECTIONS[peer.connection], membership(peer)].filter(Boolean), "soft")],
      ["Seen", (peer) => (peer.kind === "host" ? ago(peer.last_seen_s) : null), "short"],
    ];
    super({ title: "Peers", noun: "peer", hint: "Search by name, tag, address or key", columns, open });
    const onchange = () => this.load();
    this.online = select({ id: "online", "aria-label": "Online or offline", onchange }, [["", "online or not"], ["true", "online"], ["false", "offline"]]);
    this.state = select({ id: "state", "aria-label": "State", onchange }, [["", "any state"], ...STATES.map((state) => [state, state])]);
    this.kind = select({ id: "kind", "aria-label": "Kind", onchange }, KINDS);
    this.tags = textInput("tag", { placeholder: "With tags", "aria-label": "With all of these tags", oninput: () => this.soon() });
  }

  filters() {
    return [this.kind, this.online, this.state, this.tags];
  }

  action() {
    return [addDeviceButton(), inviteButton()];
  }

  // Replace all filters, for the next time that the list is shown.
  filter({ kind = "", online = "", state = "" }) {
    this.kind.value = kind;
    this.online.value = online;
    this.state.value = state;
    this.input.value = "";
    this.tags.value = "";
  }

  key(peer) {
    return `${peer.name},${peer.tenant}`;
  }

  path(limit) {
    const filters = { limit, search: this.input.value.trim(), kind: this.kind.value, online: this.online.value, state: this.state.value };
    const query = session.query(Object.fromEntries(Object.entries(filters).filter(([, value]) => value)));
    // "site=" is on the way to "site=berlin", and the API would refuse it.
    for (const tag of splitWords(this.tags.value)) query.append("tag", tag.replace(/=$/, ""));
    return `/v1/peers?${query}`;
  }
}
