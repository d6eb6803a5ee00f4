// The libraries, which are classic scripts from the distribution's packages. A machine on which pip has installed
// wgmap may not have them.

import { make } from "./dom.js";

// Return the global that a script defines, or undefined if it did not load. After a failure, the next call tries again.
export async function loadLibrary(src, name) {
  if (!globalThis[name]) await new Promise((resolve) => document.head.append(make("script", { src, onload: resolve, onerror: resolve })));
  return globalThis[name];
}
