// The dialog that adds a group. A host becomes a member in its own dialog "Edit".

import { change } from "./api.js";
import { tell, warnings } from "./dialogs.js";
import { make } from "./dom.js";
import { bodyOf, checkbox, checkField, field, listInput, pair, textInput } from "./fields.js";
import { ask } from "./forms.js";
import * as session from "./session.js";
import { unlessSigned } from "./signing.js";
import { tenantField } from "./tenant_input.js";

// Return the button that adds a group, or null if the caller may not.
export function addGroupButton() {
  const onclick = () => unlessSigned("Add a group", "wgmap group add NAME", add);
  return session.mayOperate() ? make("button", { type: "button", id: "add-group", onclick }, "Add group") : null;
}

function add() {
  const tenant = tenantField();
  ask({
    title: "Add a group",
    parts: [
      tenant.element,
      pair(field("Name", textInput("name", { required: true })), field("Tags", listInput("tags"))),
      field("Prefixes", listInput("prefixes", { required: true }), "The networks behind its members, or a gateway's pool for devices."),
      field("Floating address", textInput("address", { placeholder: "none" }), "The virtual IP, as in VRRP. The member that has it is active, and gets the group's traffic."),
      field("Gateway's public key", textInput("gateway-key", { class: "mono", placeholder: "none" }), "Only for a gateway. Its members get the private key."),
      checkField("Exit", checkbox("exit"), "it forwards to the Internet"),
    ],
    verb: "Add",
    submit: async (form) => {
      const group = await change("POST", "/v1/groups", { ...bodyOf(form.controls), tenant: tenant.value() });
      const gateway = group.gateway_key ? [" Then run ", make("code", {}, "wgmap-agent enable-gateway"), " on it."] : [];
      const advice = make("p", {}, "To make a host a member, open it, choose Edit and enter this group.", gateway);
      tell(`${group.name} is added`, advice, ...warnings(group.warnings));
    },
  });
}
