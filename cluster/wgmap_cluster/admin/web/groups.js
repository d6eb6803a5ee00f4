// The dialog that adds a group. A host becomes a member in its own dialog "Edit".

import { change } from "./api.js";
import { ask, field, outcome, tell, textInput } from "./dialogs.js";
import { make, splitWords } from "./dom.js";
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
  const name = textInput("name", { required: true });
  const prefixes = textInput("prefixes", { required: true });
  const address = textInput("address", { placeholder: "none" });
  const key = textInput("key", { class: "mono", placeholder: "none" });
  const tags = textInput("tags");
  const exit = make("input", { id: "exit", type: "checkbox" });
  ask({
    title: "Add a group",
    parts: [
      tenant.element,
      make("div", { class: "pair" }, field("Name", name), field("Tags", tags)),
      field("Prefixes", prefixes, "The networks behind its members, or a gateway's pool for devices."),
      field("Floating address", address, "The virtual IP, as in VRRP. The member that has it is active, and gets the group's traffic."),
      field("Gateway's public key", key, "Only for a gateway. Its members get the private key."),
      make("label", { class: "check" }, exit, "Exit node: forward to the Internet"),
    ],
    verb: "Add",
    submit: async () => {
      const body = {
        tenant: tenant.value(),
        name: name.value.trim(),
        prefixes: splitWords(prefixes.value),
        address: address.value.trim(),
        gateway_key: key.value.trim(),
        tags: splitWords(tags.value),
        exit: exit.checked,
      };
      const group = await change("POST", "/v1/groups", body);
      const gateway = group.gateway_key ? [" Then run ", make("code", {}, "wgmap-agent enable-gateway"), " on it."] : [];
      const advice = make("p", {}, "To make a host a member, open it, choose Edit and enter this group.", gateway);
      tell(`${group.name} is added`, advice, ...group.warnings.map((text) => outcome("warn", text)));
    },
  });
}
