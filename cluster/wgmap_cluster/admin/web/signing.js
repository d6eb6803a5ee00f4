// The CLI hints that replace forms in a signed tenant. A map server serves this page, so it must
// never handle the signing key.

import { get, tenantPath } from "./api.js";
import { outcome, tell } from "./dialogs.js";
import { make } from "./dom.js";
import * as session from "./session.js";

// Return the note that `subject` needs a command of the tenant's signer.
export function signingAdvice(subject, command) {
  const text = `This tenant is signed, and ${subject} needs its signing key. With that key's directory in WGMAP_TRUST, run `;
  return outcome("warn", [text, make("code", {}, command), "."]);
}

// Show a form, or else the command to use if the chosen tenant is signed. Without a chosen one, the API's refusal says it.
export async function unlessSigned(title, command, showForm) {
  const name = session.chosenOrOnly();
  const tenant = name && (await get(tenantPath(name)).catch(() => null));
  if (tenant?.signed) tell(title, signingAdvice("a new peer", command));
  else showForm();
}

export function isInSignedTenant(peer) {
  return peer.signed || Boolean(peer.signing_problem);
}
