// The dialogs that apply and remove a policy. Each request sends the ETag that the operator saw as
// If-Match.

import { change } from "./api.js";
import { confirmations, outcome, tell } from "./dialogs.js";
import { counted, facts, make, number, words } from "./dom.js";
import { ask } from "./forms.js";
import * as session from "./session.js";

const MAX_SHOWN = 50; // pairs, and rules of each kind

// Show `diff`, the response of /v1/policy/diff for `text`. `done` is called with whether that text is in force: it is
// not if somebody else has applied another meanwhile.
export function confirmApply(text, diff, isFirst, done) {
  const denial = diff.rules.added.length ? "all that its rules do not allow" : "everything, because it has no rule";
  ask({
    title: `Apply this policy to ${diff.tenant}?`,
    parts: [isFirst ? outcome("warn", `Until now every peer reaches every other. This first policy denies ${denial}.`) : null, ruleChanges(diff.rules, isFirst), ...effects(diff)],
    verb: "Apply",
    isDangerous: diff.loss_count > 0,
    subject: "the policy",
    submit: async () => {
      const answer = await change("PUT", `/v1/policy?tenant=${diff.tenant}`, { text }, diff.etag).catch((error) => {
        if (error.status !== 412) throw error;
      });
      await done(answer !== undefined);
      if (answer) tell("The policy is in force", confirmations(answer));
    },
  });
}

// Ask whether to remove a policy, which is a response of /v1/policy, and call `done` after the
// change.
export function confirmRemove({ tenant, etag }, done) {
  ask({
    title: `Remove the policy of ${tenant}?`,
    parts: [make("p", { class: "soft" }, "Every peer then reaches every port of every other one. The servers keep no copy of the text.")],
    verb: "Remove",
    isDangerous: true,
    subject: "the policy",
    submit: async () => {
      const answer = await change("DELETE", `/v1/policy?tenant=${tenant}`, {}, etag);
      await done();
      tell("The policy is removed", confirmations(answer));
    },
  });
}

function ruleChanges(rules, isFirst) {
  const kinds = Object.entries(rules).filter(([, names]) => names.length);
  if (!kinds.length) return isFirst ? null : make("p", { class: "soft" }, "No rule changes.");
  return facts(kinds.map(([kind, names]) => [`rules ${kind}`, words(names, "tag", MAX_SHOWN)]));
}

// Return the elements that show a policy or tag diff: the peer pairs that lose access, and the
// warnings.
export function effects(diff) {
  const warnings = [missingServers(diff.unreachable_servers), unexamined(diff.devices), ...diff.warnings].filter(Boolean);
  return [...losses(diff), ...warnings.map((warning) => outcome("warn", warning))];
}

function losses({ losses: listed, loss_count: count, devices }) {
  const examined = devices.examined ? `, nor the ${counted(devices.examined, "device")} examined` : "";
  if (!count) return [make("p", { class: "soft" }, `No pair of hosts in contact is known to lose anything${examined}.`)];
  const items = listed.slice(0, MAX_SHOWN).map(({ source, destination, loses, keeps }) => {
    const rest = keeps.length ? [" and keeps ", words(keeps, "tag mono")] : [];
    return make("li", {}, make("b", {}, `${source} → ${destination}`), " loses ", words(loses, "tag mono"), rest);
  });
  const more = count > items.length ? make("li", { class: "soft" }, `and ${number(count - items.length)} more`) : null;
  const ofDevices = devices.losing ? ` Devices that lose access: ${number(devices.losing)} of ${number(devices.total)}.` : "";
  return [outcome("bad", `It cuts connections of ${counted(count, "pair")}, also open ones.${ofDevices}`), make("ul", { id: "losses", class: "reasons", tabindex: 0 }, items, more)];
}

function unexamined({ total, examined }) {
  return total > examined ? `${number(total - examined)} of the ${number(total)} devices were not examined, as there are too many pairs. They may lose access.` : null;
}

function missingServers(servers) {
  if (!servers.length) return null;
  return `${session.isTenant() ? "Some servers" : servers.join(", ")} did not answer, so more pairs may be cut.`;
}
