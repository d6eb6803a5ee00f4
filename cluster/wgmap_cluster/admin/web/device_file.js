// A device's key pair and its WireGuard config.
//
// The key pair is generated in the browser. Only the public key is sent; the private key is
// discarded when the dialog closes.

import { closed, outcome, tell, tellSecret } from "./dialogs.js";
import { make } from "./dom.js";
import { qrCode } from "./qr_code.js";

const KEEPALIVE_S = 25;
const WORD = /^[\w.:/+=[\]-]+$/; // an address, prefix, name, key or endpoint
const NO_X25519 =
  "This browser cannot make a WireGuard key, because it lacks X25519 in WebCrypto. Use a current browser or the" +
  " command wgmap device, or let the device make a key pair and enter its public key.";

// Return both keys in WireGuard's base64.
export async function generateKeyPair() {
  try {
    const { privateKey } = await crypto.subtle.generateKey("X25519", true, ["deriveBits"]);
    const { d, x } = await crypto.subtle.exportKey("jwk", privateKey); // RFC 8037
    const [secret, publicKey] = [d, x].map((base64url) => `${base64url.replaceAll("-", "+").replaceAll("_", "/")}=`);
    return { publicKey, privateKey: secret };
  } catch {
    throw new Error(NO_X25519);
  }
}

// Return a device's name, and its config as device_file.py renders it. The server's own text is not
// used, because wg-quick would run an injected PostUp line as root. `choice` is that of dnsField.
// `options` are those to store for the device, or null if the operator has chosen nothing.
export function withOwnFile({ name, warnings = [], file, file_options: stored }, choice) {
  const chosen = choice.no_dns ? [] : choice.dns;
  const isRouter = file.routes?.length > 0;
  const servers = chosen ?? stored.dns ?? (isRouter ? [] : [file.resolver]);
  const lines = [
    "[Interface]",
    `Address = ${listOfWords(...file.addresses)}`,
    ...(servers.length ? [`DNS = ${listOfWords(...servers, file.domain)}`] : []),
    `MTU = ${listOfWords(stored.mtu)}`,
    "",
    "[Peer]",
    `PublicKey = ${listOfWords(file.gateway_key)}`,
    `Endpoint = ${listOfWords(file.endpoint)}`,
    `AllowedIPs = ${listOfWords(...file.allowed_ips)}`,
    `PersistentKeepalive = ${KEEPALIVE_S}`,
  ];
  const hints = servers.includes(file.resolver) ? [] : [`For the names of peers, forward the domain ${listOfWords(file.domain)} to ${listOfWords(file.resolver)}.`];
  return { name, warnings, hints, options: chosen ? { ...stored, dns: chosen } : null, config: `${lines.join("\n")}\n` };
}

function listOfWords(...values) {
  if (values.every((value) => WORD.test(value))) return values.join(", ");
  throw new Error("No file is shown, because the server's answer is invalid. Check whether the server is compromised.");
}

export function reveal({ name, config, warnings, hints }, privateKey, dnsButton = null) {
  const file = privateKey === null ? config : config.replace("\n", `\nPrivateKey = ${privateKey}\n`);
  const text = make("textarea", { id: "file", class: "mono", rows: 4, wrap: "off", readonly: true, "aria-label": "The file for wg-quick" }, file);
  // The apps name the tunnel after the file, and an interface's name has 15 characters at most.
  const download = `${name.slice(0, 15)}.conf`;
  // A data URL would put the private key into the browser's list of downloads.
  const href = URL.createObjectURL(new Blob([file], { type: "application/octet-stream" }));
  const forget = () => URL.revokeObjectURL(href);
  const link = make("a", { id: "download", download, href }, `Save as ${download}`);
  const notices = [...warnings.map((notice) => outcome("warn", notice)), ...hints.map((hint) => make("p", { class: "soft" }, hint))];
  if (privateKey === null) {
    text.rows = 10;
    tell(name, ...notices, link, text, make("p", { class: "soft" }, "The file lacks the line PrivateKey, which only the device has."), dnsButton).then(closed).then(forget);
    return;
  }
  const warning = outcome("warn", "The private key is shown only this once. Whoever has the file or the code can connect.");
  tellSecret(name, warning, ...notices, qrCode(file), link, text).then(closed).then(forget);
}
