// The timeline of events, newest first.

import { clock } from "./charts.js";
import { make } from "./dom.js";
import * as session from "./session.js";

const KINDS = {
  "leader elected": "good",
  reachable: "good",
  enrolled: "good",
  "leader lost": "bad",
  unreachable: "bad",
  revoked: "bad",
  deleted: "bad",
  suspended: "warn",
  resumed: "good",
  "tenant suspended": "warn",
  "tenant resumed": "good",
  expired: "warn",
  withdrawn: "warn",
  "server removed": "warn",
  "policy removed": "warn",
};
// Every agent that starts or moves causes these events. The others report faults and operators' actions.
export const ROUTINE = new Set(["registered", "withdrawn", "expired"]);

export function show(events, most) {
  if (!events.length) return make("div", { class: "sheet empty" }, "Nothing has happened yet.");
  const items = events.slice(-most).reverse().map(item);
  return make("div", { class: "sheet" }, make("ol", { class: "timeline" }, items));
}

function item(event) {
  const isAmbiguous = event.tenant !== null && session.chosen === null && session.tenants.size > 1;
  return make(
    "li",
    { class: KINDS[event.event] ?? "", "data-event": event.event },
    make("time", { datetime: event.time }, clock(event.time)),
    make("span", { class: "what" }, event.event),
    make("span", { class: "detail" }, make("b", {}, event.subject), event.detail ? ` ${event.detail}` : ""),
    isAmbiguous ? make("span", { class: "soft tenant" }, session.title(event.tenant)) : null,
  );
}
