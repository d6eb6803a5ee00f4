// The list of mappings. The server does the searching, and returns one page at a time.

import { mono, words } from "./dom.js";
import * as session from "./session.js";
import { List, tenantColumn } from "./tables.js";

export function endpoints(mapping) {
  const texts = mapping.endpoints.map(({ address, port }) => (address.includes(":") ? `[${address}]:${port}` : `${address}:${port}`));
  return words(texts, "mono");
}

export class Mappings extends List {
  // `open` is called with the peer of a chosen mapping.
  constructor(open) {
    const columns = [
      ["Prefix", (mapping) => mono(mapping.prefix), "name"],
      ...tenantColumn(),
      ["Peer", (mapping) => mapping.peer, "line"],
      ["Endpoints", endpoints, "line"],
      ["Version", (mapping) => mapping.version],
    ];
    const hint = "Search by peer, address, endpoint or key";
    super({ title: "Mappings", noun: "mapping", hint, columns, open: ({ peer, tenant }) => open({ name: peer, tenant }) });
  }

  key(mapping) {
    return `${mapping.tenant},${mapping.prefix},${mapping.peer}`; // A kept row opens the peer that it was made for.
  }

  path(limit) {
    return `/v1/mappings?${session.query({ limit, ...this.wanted() })}`;
  }
}
