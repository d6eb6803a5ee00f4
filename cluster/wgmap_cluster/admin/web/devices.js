// The dialogs that add a device, replace its key and show its WireGuard config.

import { change, get, peerPath, tenantPath } from "./api.js";
import { generateKeyPair, reveal, withOwnFile } from "./device_file.js";
import { outcome, tell, warnings } from "./dialogs.js";
import { make, select, splitWords } from "./dom.js";
import { bodyOf, checkbox, checkField, field, listInput, pair, textInput, untilField } from "./fields.js";
import { ask } from "./forms.js";
import { ownerField } from "./locks.js";
import * as session from "./session.js";
import { isInSignedTenant, signingAdvice, unlessSigned } from "./signing.js";
import { tenantField } from "./tenant_input.js";

const SHARED = "shared gateway"; // the choice that leaves it to the servers; no name has a space

// Return the button that adds a device, or null if the caller may not.
export function addDeviceButton() {
  const onclick = () => unlessSigned("Add a device", "wgmap device add NAME", add);
  return session.mayOperate() ? make("button", { type: "button", id: "add-device", onclick }, "Add device") : null;
}

// Return a tenant's groups that take devices, and the shared gateway that awaits its first device. If the servers choose
// that gateway, its name is null.
async function findGateways(tenant) {
  const groups = await get(`/v1/groups?${new URLSearchParams({ tenant })}`);
  const { can_be_placed: canBePlaced, gateway } = await get(tenantPath(tenant));
  const present = groups.filter((group) => group.gateway_key && group.state !== "revoked");
  const isAwaited = canBePlaced && (gateway !== "auto" || !present.length);
  return isAwaited ? [...present, { name: gateway === "auto" ? null : gateway, tenant }] : present;
}

async function add() {
  const tenant = session.chosenOrOnly();
  if (tenant === null) return askForTenant();
  const gateways = await findGateways(tenant).catch((error) => error);
  if (gateways instanceof Error) return tell("Add a device", outcome("bad", gateways.message));
  askForDevice(gateways);
}

// The gateways of all tenants may fit no menu, so the tenant is chosen first.
function askForTenant() {
  const tenant = tenantField();
  const submit = async () => askForDevice(await findGateways(tenant.value()));
  ask({ title: "Add a device", parts: [tenant.element], verb: "Next", submit });
}

// Show the form for a new device. `gateways` is the result of findGateways.
function askForDevice(gateways) {
  if (!gateways.length) {
    return tell("Add a device", make("p", {}, "Devices connect through a gateway, and there is none. Choose “Add group”, and give that a gateway's key."));
  }
  const [{ tenant }] = gateways;
  const choices = gateways.map(({ name }) => [name ?? SHARED, name ?? SHARED]);
  const gateway = select({ id: "gateway", name: "group", required: true }, gateways.length > 1 ? [["", "Choose…"], ...choices] : choices);
  const name = textInput("name", { required: true });
  const description = textInput("description", { placeholder: "Ada's phone", dir: "auto" });
  const tags = listInput("tags", { placeholder: "site=berlin" });
  const routes = listInput("routes", { placeholder: "none" });
  const exit = checkbox("exit");
  const key = keyField("key");
  const dns = dnsField();
  ask({
    title: session.seesSeveral ? `Add a device to ${tenant}` : "Add a device",
    parts: [
      pair(field("Name", name), field("Gateway", gateway)),
      field("Description", description),
      field("Tags", tags),
      field("Networks behind it", routes, "For a router: its LAN, which must be inside the tenant's overlay."),
      ownerField(),
      untilField(),
      key.element,
      ...dns.elements,
      checkField("Exit", exit, "send all of its traffic through the gateway"),
    ],
    verb: "Add",
    submit: async (form) => {
      const { publicKey, privateKey } = await key.pair();
      const group = gateway.value === SHARED ? null : gateway.value;
      const body = { ...bodyOf([name, description, tags, routes, exit, form.element.owner, form.element.until]), key: publicKey, group, tenant, ...dns.choice() };
      const added = await change("POST", "/v1/devices", body);
      if (privateKey === null || !added.owners_page) reveal(withOwnFile(added, body), privateKey);
      else tell(added.name, make("p", {}, `${added.owner} gets the file, and unlocks it, at `, make("code", {}, added.owners_page)), ...warnings(added.warnings));
    },
  });
}

// Ask whether to replace a device's key, and call `done` after the change.
export function rekey(device, done) {
  if (isInSignedTenant(device)) return tell(device.name, signingAdvice("a new key", `wgmap device rekey ${device.name}`));
  const key = keyField("device_key");
  const dns = dnsField("as in its last file");
  ask({
    title: `Replace the key of ${session.fullName(device)}?`,
    parts: [make("p", { class: "soft" }, "Whoever has its present key is cut off. The device keeps its name, addresses and tags, and its file the other values."), key.element, ...dns.elements],
    verb: "Replace",
    isDangerous: true,
    submit: async () => {
      // The config is fetched first, so that no request can fail after the key has changed.
      const shown = await fetchFile(device, dns.choice());
      const { publicKey, privateKey } = await key.pair();
      const options = shown.options && { file_options: shown.options };
      await change("PATCH", peerPath(device), { device_key: publicKey, ...options }, device.revision);
      reveal(shown, privateKey);
      done();
    },
  });
}

export async function showFile(device) {
  const answer = await fetchFile(device, {}).catch((error) => error);
  if (answer instanceof Error) tell(device.name, outcome("bad", answer.message));
  else reveal(answer, null, chooseDnsButton(device));
}

// Return the button that shows a device's config again, with other DNS servers.
function chooseDnsButton(device) {
  function onclick() {
    const dns = dnsField("as in its last file", "Only for this copy: the choice is not stored.");
    const submit = async () => reveal(await fetchFile(device, dns.choice()), null, chooseDnsButton(device));
    ask({ title: `DNS in the file of ${session.fullName(device)}`, parts: dns.elements, verb: "Show", submit });
  }

  return make("div", {}, make("button", { type: "button", id: "choose-dns", onclick }, "Choose DNS"));
}

async function fetchFile({ name, tenant }, choice) {
  const query = new URLSearchParams({ tenant });
  for (const server of choice.dns ?? []) query.append("dns", server);
  if (choice.no_dns) query.set("no_dns", "true");
  return withOwnFile(await get(`/v1/devices/${encodeURIComponent(name)}?${query}`), choice);
}

// Return the fields for the line DNS, and a function that returns the choice as fields of the API: {dns}, {no_dns},
// or {} for the default. The server validates the addresses.
function dnsField(byDefault = "the gateway", hint = null) {
  const input = textInput("dns", { placeholder: byDefault });
  const none = checkbox("no-dns", { onchange: () => (input.disabled = none.checked) });

  function choice() {
    if (none.checked) return { no_dns: true };
    const dns = splitWords(input.value);
    return dns.length ? { dns } : {};
  }

  const elements = [
    field("DNS servers", input, hint),
    checkField("No DNS", none, "the device keeps its own resolver"),
  ];
  return { elements, choice };
}

// Return the field for a device's own public key, and a function that returns that key or else a new pair.
// The new pair is the same in each call, so a request whose response was lost can be retried.
function keyField(name) {
  const input = textInput("key", { name, class: "mono", placeholder: "made in this browser" });
  let generated = null;
  return {
    element: field("Public key", input, "Only if the device has made its own key pair."),
    pair: () => (input.value.trim() ? { publicKey: input.value.trim(), privateKey: null } : (generated ??= generateKeyPair())),
  };
}
