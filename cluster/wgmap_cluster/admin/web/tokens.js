// The list of API tokens, and the dialogs that create and revoke one. All of it needs the role admin.

import { change } from "./api.js";
import { confirmations, outcome, secretText, tell, tellSecret } from "./dialogs.js";
import { chip, make, relativeTime, select } from "./dom.js";
import { checkbox, checkField, field, pair, textInput } from "./fields.js";
import { ask, DECLINED } from "./forms.js";
import * as session from "./session.js";
import { List } from "./tables.js";
import { tenantInput } from "./tenant_input.js";

const DAY_S = 86400;
const VALIDITIES = [[30 * DAY_S, "30 days"], [365 * DAY_S, "1 year"], ["", "no expiry"]];
const ROLES = ["read", "operate", "admin"].map((role) => [role, role]);

export class Tokens extends List {
  constructor() {
    const columns = [
      ["Name", nameAndState, "name"],
      ["Tenant", (row) => row.tenant ?? make("span", { class: "soft" }, "all tenants"), "tenant"],
      ["Role", (row) => (row.gateway ? `gateway ${row.gateway}, seat ${row.seat}` : row.role), "short"],
      ["Expires", expiry, "short"],
      ["", (row) => make("button", { type: "button", class: "small revoke", onclick: () => revoke(row) }, "Revoke"), "bare line"],
    ];
    super({ title: "Tokens", noun: "token", hint: "Search by name, tenant or role", columns });
  }

  action() {
    return make("button", { type: "button", id: "add-token", class: "primary", onclick: create }, "Create token");
  }

  key(row) {
    return row.name;
  }

  path(limit) {
    return `/v1/tokens?${session.query({ limit, ...this.wanted() })}`;
  }
}

function nameAndState(row) {
  if (!row.suspended) return row.name;
  return make("span", { title: "Suspended since a restore: run wgmap token resume" }, `${row.name} `, chip("suspended", "warn"));
}

function expiry(row) {
  if (row.expired) return chip("expired", "warn");
  return row.expires ? relativeTime(row.expires) : "never";
}

function create() {
  const name = textInput("name", { required: true });
  const role = select({ id: "role", name: "role" }, ROLES);
  const validity = select({ id: "valid", name: "valid_s" }, VALIDITIES);
  // A forgotten field must not give a customer the whole cluster, so a cluster-wide token needs a
  // ticked checkbox.
  const [tenant, suggestions] = tenantInput("into", { required: true, value: session.chosen() });
  const everywhere = checkbox("everywhere", { onchange: () => (tenant.disabled = everywhere.checked) });
  ask({
    title: "Create a token",
    parts: [
      pair(field("Name", name), field("Tenant", [tenant, suggestions])),
      checkField("For all tenants and the cluster itself", everywhere),
      pair(field("Role", role), field("Valid for", validity)),
    ],
    verb: "Create",
    submit: async (form) => {
      const body = { name: name.value.trim(), role: role.value, tenant: everywhere.checked ? null : tenant.value.trim().toLowerCase(), valid_s: Number(validity.value) || null };
      const created = await issue(body, form);
      if (created === DECLINED) return DECLINED;
      const warning = `It is shown only this once. Whoever has it has the role ${created.role} in ${created.tenant ?? "all tenants"}.`;
      tellSecret(`Token ${created.name}`, ...secretText("The token", created.token, 2), outcome("warn", warning));
    },
  });
}

// Create a token. If the form has lost an answer, which had the secret, offer to replace the token of that name.
async function issue(body, form) {
  try {
    return await change("POST", "/v1/tokens", body);
  } catch (error) {
    if (error.status !== 409 || !form.hasLostAnswer) throw error;
    const doubt = "A token of this name exists. It may be the one whose secret was in the lost answer. Whoever else has it is cut off.";
    if (!(await form.confirm({ title: `Replace the token ${body.name}?`, parts: [outcome("warn", doubt)], verb: "Replace" }))) return DECLINED;
    await change("DELETE", `/v1/tokens/${encodeURIComponent(body.name)}?keep_invitations=true`);
    return change("POST", "/v1/tokens", body);
  }
}

function revoke({ name }) {
  const keeps = checkbox("keep-invitations");
  ask({
    title: `Revoke the token ${name}?`,
    parts: [make("p", { class: "soft" }, "It stops working, and the invitations that were made with it are withdrawn."), checkField("Keep its invitations", keeps)],
    verb: "Revoke",
    isDangerous: true,
    submit: async () => {
      const answer = await change("DELETE", `/v1/tokens/${encodeURIComponent(name)}?keep_invitations=${keeps.checked}`);
      tell(`${name} is revoked`, confirmations(answer));
    },
  });
}
