// The timeline of events, newest first.

import { make, number, relativeTime } from "./dom.js";
import * as session from "./session.js";

const MAX_RUN = 4; // the most consecutive events of one kind that get a line each
const KINDS = {
  "leader elected": "good",
  reachable: "good",
  online: "good",
  offline: "bad",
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
  if (!events.length) return make("div", { class: "sheet empty" }, "No recent events. The audit trail has older changes.");
  const items = runs(events).slice(-most).reverse().map(item);
  return make("div", { class: "sheet" }, make("ol", { class: "timeline" }, items));
}

// Return the lines to show. A long run of one kind of event, as from an import or an outage, takes only one.
function runs(events) {
  const found = [];
  for (const event of events) {
    if (found.at(-1)?.[0].event === event.event) found.at(-1).push(event);
    else found.push([event]);
  }
  return found.flatMap((run) => (run.length > MAX_RUN ? { ...run.at(-1), detail: `and at least ${number(run.length - 1)} more` } : run));
}

function detail(event) {
  const seen = event.event === "offline" && /^last seen (\S+)$/.exec(event.detail);
  if (seen) return [" last seen ", relativeTime(seen[1])];
  return event.detail ? ` ${event.detail}` : "";
}

function item(event) {
  const isAmbiguous = event.tenant !== null && session.chosen() === null && session.seesSeveral;
  return make(
    "li",
    { class: KINDS[event.event] ?? "", "data-event": event.event },
    relativeTime(event.time),
    make("span", { class: "what" }, event.event),
    make("span", { class: "detail" }, make("b", {}, event.subject), detail(event)),
    isAmbiguous ? make("span", { class: "soft tenant" }, event.tenant) : null,
  );
}
