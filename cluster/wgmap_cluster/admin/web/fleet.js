// The overview page: how many peers are online, what needs an operator, and the recent events.

import * as address from "./address.js";
import { get } from "./api.js";
import { outcome } from "./dialogs.js";
import { counted, make, number, update } from "./dom.js";
import { inviteButton } from "./invitations.js";
import { peerCount, STATUS_LABELS } from "./peer_status.js";
import * as session from "./session.js";
import { fetchTenant, tenantFacts } from "./tenants.js";
import * as timeline from "./timeline.js";
import { fetchUsage, usageFacts } from "./usage.js";

const MAX_EVENTS = 20;

export class Fleet {
  constructor() {
    this.asked = 0;
    this.headline = make("h1");
    this.cluster = make("div", { class: "notices" });
    this.summary = make("div");
    this.tenant = make("section", { id: "tenant-facts" });
    this.usage = make("section");
    this.changes = make("section");
  }

  show() {
    this.headline.textContent = "Fleet";
    this.summary.replaceChildren();
    this.tenant.replaceChildren();
    this.usage.replaceChildren();
    this.refresh();
    const { name, role } = session.rights;
    const scope = session.chosen() === null ? "All tenants" : `Tenant ${session.chosen()}`;
    return [
      make("div", { class: "heading" }, this.headline, inviteButton()),
      make("p", { class: "soft", id: "caller" }, `${scope}. You are ${name}, with the role ${role}.`),
      this.cluster,
      this.summary,
      this.tenant,
      this.usage,
      this.changes,
    ];
  }

  async refresh() {
    const asked = ++this.asked;
    const answer = await Promise.all([get(`/v1/fleet?${session.query()}`), session.chosen() && fetchTenant(session.chosen())]).catch((error) => error);
    if (asked !== this.asked) return;
    if (answer instanceof Error) {
      this.headline.textContent = "Fleet";
      this.summary.replaceChildren(make("div", { class: "notices" }, outcome("bad", answer.message)));
      this.tenant.replaceChildren();
      this.usage.replaceChildren();
      return;
    }
    const [fleet, tenant] = answer;
    const counts = fleet.by_status;
    this.headline.textContent = peerCount(counts) ? `${number(counts.online)} of ${counted(peerCount(counts), "peer")} online` : "No peers yet";
    const figures = Object.entries(STATUS_LABELS).map(([status, label]) =>
      make("a", { href: address.link("peers", { status }), "data-figure": status }, make("b", {}, number(counts[status])), make("span", { class: "soft" }, label)),
    );
    update(this.summary, [make("div", { class: "notices", id: "warnings" }, fleet.warnings.map(warning)), make("div", { class: "figures" }, figures), sum(fleet)]);
    update(this.tenant, tenant ? tenantFacts(tenant) : []);
    const usage = tenant && (await fetchUsage(tenant.name));
    if (asked === this.asked) update(this.usage, usage ? usageFacts(usage) : []);
  }

  // Draw the data that app.js polls for all views. `trouble` is a sentence about an unhealthy
  // cluster, or null.
  draw(trouble, events) {
    update(this.cluster, trouble ? [make("a", { class: "outcome bad", href: "#cluster" }, `Cluster: ${trouble}`)] : []);
    const changes = events.filter((event) => event.tenant !== null && session.includes(event.tenant) && !timeline.ROUTINE.has(event.event));
    update(this.changes, [make("h2", {}, "Recent events"), timeline.show(changes, MAX_EVENTS)]);
  }
}

// Break the number of peers down by kind.
function sum({ peers: hosts, devices, by_status: counts }) {
  const groups = peerCount(counts) - hosts - devices; // The API's `groups` includes those of shared gateways.
  const parts = `${counted(hosts, "host")}, ${counted(devices, "device")} and ${counted(groups, "group")}`;
  return make("p", { class: "soft", id: "sum" }, `${counted(peerCount(counts), "peer")}: ${parts}.`);
}

function warning({ what, fix }) {
  // A tenant can repair its own groups, but cannot change its tenant.
  const needsOperator = session.isTenant() && fix.includes("wgmap tenant");
  const advice = needsOperator ? "Ask the cluster's operator for more." : `To do: ${fix}`;
  return outcome("warn", [make("b", {}, `${what[0].toUpperCase()}${what.slice(1)}. `), advice]);
}
