// Whether the page's server still answers. While it does not, the page says so and greys everything out.

import * as api from "./api.js";
import { clockTime } from "./dom.js";

const TIMEOUT_MS = 5000; // of one heartbeat
const STALE_MS = 8000; // without an answer, as while a sign-in is awaited
const PATIENCE_MS = 15_000; // for a change that is under way, whose answer may be the only copy of a secret

const banner = document.getElementById("stale");
let answeredAt = Date.now();
let hasFailed = false;

// Send a request that shows whether the server answers. Returns its response, or null.
export async function heartbeat(path) {
  const answer = await api.get(path, { timeoutMs: TIMEOUT_MS }).catch((error) => error);
  hasFailed = answer instanceof Error && answer.isUnanswered;
  if (!(answer instanceof Error)) answeredAt = Date.now();
  if (hasFailed) api.abandon({ withChanges: Date.now() - answeredAt > PATIENCE_MS });
  return answer instanceof Error ? null : answer;
}

export function isStale() {
  return hasFailed || Date.now() - answeredAt > STALE_MS;
}

// Show or hide the warning. `others` are the names of the servers that may still answer.
export function draw(others) {
  const advice = others.length ? ` The other servers are ${others.join(", ")}.` : "";
  const text = isStale() ? `No answer since ${clockTime(answeredAt)}, so this page may be out of date.${advice}` : "";
  document.body.classList.toggle("stale", isStale());
  if (banner.textContent !== text) banner.textContent = text; // A screen reader announces every write.
}
