// What the staff sees of a peer's end date and a device's lock, and the help desk's dialogs that lock and unlock it.

import { change } from "./api.js";
import { confirmations, tell } from "./dialogs.js";
import { chip, dateAndTime, make } from "./dom.js";
import { bodyOf, field, hoursInput, pair, textInput } from "./fields.js";
import { ask } from "./forms.js";
import * as session from "./session.js";

export function ownerField() {
  return field("Owner", textInput("owner", { placeholder: "none" }), "An account, such as ada@acme.example. The device works only after this person has unlocked it with MFA.");
}

// Return a chip if a peer's end date or lock stops its traffic, and otherwise null.
export function barrierChip(peer) {
  if (peer.ended) return chip("ended", "warn");
  return peer.owner && !peer.unlocked_until ? chip("locked", "warn") : null;
}

export function deadlineFacts(peer) {
  return [
    ["owner", peer.owner && make("bdi", {}, peer.owner)],
    ["unlocked", peer.unlocked_until && `until ${dateAndTime(peer.unlocked_until)}, from ${peer.unlocked_from}`],
    ["access until", peer.until && dateAndTime(peer.until)],
  ];
}

function path({ name, tenant }, action) {
  return `/v1/devices/${encodeURIComponent(name)}/${action}?${new URLSearchParams({ tenant })}`;
}

// Ask whether to lock a device, and call `done` after the change.
export function lock(device, done) {
  ask({
    title: `Lock ${session.fullName(device)}?`,
    parts: [make("p", { class: "soft" }, "Its connections end. Its owner must sign in again to unlock it.")],
    verb: "Lock",
    submit: async () => {
      tell(`${device.name} is locked`, confirmations(await change("POST", path(device, "lock"))));
      done();
    },
  });
}

// Ask for the terms on which to unlock a device, and call `done` after the change.
export function unlock(device, done) {
  ask({
    title: `Unlock ${session.fullName(device)}?`,
    parts: [
      make("p", { class: "soft" }, `First make sure that you speak to ${device.owner}. The audit trail will say “without MFA”.`),
      pair(field("For hours", hoursInput("for-s", { placeholder: "as after a sign-in" })), field("Address", textInput("address", { placeholder: "where it is connected" }))),
    ],
    verb: "Unlock",
    submit: async (form) => {
      await change("POST", path(device, "unlock"), bodyOf(form.changed()), device.revision);
      done();
    },
  });
}
