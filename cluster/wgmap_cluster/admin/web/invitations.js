// The list of invitations, and the dialogs that make and withdraw one.

import { change, get } from "./api.js";
import { outcome, secretText, tellSecret } from "./dialogs.js";
import { chip, counted, described, duration, make, mono, select, words } from "./dom.js";
import { bodyOf, checkbox, checkField, field, listInput, numberInput, pair, textInput, untilField } from "./fields.js";
import { ask } from "./forms.js";
import * as session from "./session.js";
import { unlessSigned } from "./signing.js";
import { List, tenantColumn } from "./tables.js";
import { tenantField } from "./tenant_input.js";

const VALIDITIES = [[3600, "1 hour"], [86400, "1 day"], [7 * 86400, "7 days"], [30 * 86400, "30 days"]];

export class Invitations extends List {
  constructor() {
    const withdrawal = (row) => (row.state === "open" ? make("button", { type: "button", class: "small withdraw", onclick: () => withdraw(row) }, "Withdraw") : null);
    const columns = [
      ["For", (row) => (row.for_server ? `server ${row.name}` : described(row.name, row.description)), "name"],
      ...tenantColumn((row) => (row.for_server ? null : row.tenant)),
      ["State", (row) => chip(row.state, row.state === "open" ? "good" : ""), "bare"],
      ["ID", (row) => mono(row.id), "short"],
      ["Gives", (row) => words([...row.prefixes, ...row.tags, ...(row.group ? [`(group ${row.group})`] : []), ...(row.exit ? ["(exit)"] : []), ...(row.ephemeral ? ["(ephemeral)"] : [])], "tag"), "bare line"],
      ["Joined", (row) => (row.state === "withdrawn" ? row.joined : `${row.joined} of ${row.uses}`), "short"],
      ["Last host", (row) => row.last],
      ["Expires", (row) => (row.expires_s === null ? null : `in ${duration(row.expires_s)}`), "short"],
      ...(session.mayOperate() ? [["", withdrawal, "bare line"]] : []),
    ];
    super({ title: "Invitations", noun: "invitation", hint: "Search by name, description, tag or ID", columns });
  }

  action() {
    return inviteButton();
  }

  key(row) {
    return row.id;
  }

  path(limit) {
    return `/v1/invitations?${new URLSearchParams({ limit, ...this.wanted() })}`;
  }

  // The API's pages are in the order of the IDs. One tenant's list, and a list that fits one page, is loaded whole and
  // sorted here instead: the open invitations first, and the newest first among them.
  async fetchRows(limit, signal) {
    if (session.chosenOrOnly() === null) {
      const first = await super.fetchRows(limit, signal);
      if (first.next || this.input.value.trim()) return first;
    }
    const all = await get(`/v1/invitations?${session.query()}`, { signal });
    const rows = all.filter((row) => this.matches(row.id, row.name, row.tenant, row.description, row.last, row.person, ...row.tags)).reverse();
    rows.sort((a, b) => (b.state === "open") - (a.state === "open"));
    return { rows, total: rows.length, next: null };
  }
}

// Return the button that invites a host, or null if the caller may not.
export function inviteButton() {
  const onclick = () => unlessSigned("Invite a host", "wgmap invite NAME", invite);
  return session.mayOperate() ? make("button", { type: "button", id: "invite", class: "primary", onclick }, "Invite") : null;
}

function invite() {
  const tenant = tenantField();
  const validity = select({ id: "valid", name: "valid_s" }, VALIDITIES);
  ask({
    title: "Invite a host",
    parts: [
      tenant.element,
      field("Name", textInput("name", { placeholder: "{host}" }), "{host} stands for its host name, and {n} for the number in its addresses."),
      field("Description", textInput("description", { dir: "auto" })),
      pair(field("Tags", listInput("tags", { placeholder: "site=berlin" })), field("Prefixes", listInput("prefixes", { placeholder: "from the pool" }))),
      pair(field("Number of hosts", numberInput("uses", { value: 1, required: true })), field("Valid for", validity)),
      untilField(),
      checkField("Ephemeral", checkbox("ephemeral"), "delete the peer when its host has been gone for a day"),
      checkField("Replace", checkbox("replace"), "a new machine takes the place of the host of this name"),
    ],
    verb: "Invite",
    submit: async (form) => {
      // An empty field keeps the value of a host that is replaced.
      const given = bodyOf(form.changed().filter((control) => control.type === "checkbox" || control.value.trim()));
      const body = { uses: 1, ...given, tenant: tenant.value(), valid_s: Number(validity.value) };
      const created = await change("POST", "/v1/invitations", body);
      reveal(created, `${counted(body.uses, "host")} can join with it, within ${validity.selectedOptions[0].text}.`);
    },
  });
}

function reveal({ id, invitation }, terms) {
  tellSecret(
    `Invitation ${id}`,
    make("p", {}, `${terms} On the host, run `, make("code", {}, "sudo wgmap-agent join"), " and paste this:"),
    ...secretText("The invitation", invitation, 6),
    outcome("warn", "It is shown only this once. Whoever has it can join, so send it as you would a password."),
  );
}

function withdraw(row) {
  ask({
    title: `Withdraw the invitation for ${row.name}?`,
    parts: [make("p", { class: "soft" }, `Nobody can join with ${row.id} any more. Hosts that have joined with it stay.`)],
    verb: "Withdraw",
    isDangerous: true,
    submit: () => change("DELETE", `/v1/invitations/${encodeURIComponent(row.id)}`),
  });
}
