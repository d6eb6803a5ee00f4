// The QR code of a device's file. It holds the private key, so it is encoded in the browser.
//
// The encoder is the distribution's package node-qrcode-generator.

import { draw, make } from "./dom.js";
import { loadLibrary } from "./libraries.js";

const QUIET_ZONE = 4; // modules around a QR code (ISO/IEC 18004)
const SMALLEST_VERSION = 0; // lets the encoder choose the size
const ERROR_CORRECTION = "L";
const MAX_BYTES = 2953; // the capacity of the largest QR code, at that level of error correction

// Return an element that turns into the QR code of an ASCII text, or says why there is none.
export function qrCode(text) {
  if (text.length > MAX_BYTES) return make("p", {}, "The file is too long for a QR code, so save it.");
  const placeholder = make("p", { class: "soft" }, "Loading the QR code.");
  loadLibrary("qrcode-generator.js", "qrcode").then((encoder) => placeholder.replaceWith(encoder ? drawCode(encoder, text) : withoutEncoder()));
  return placeholder;
}

function withoutEncoder() {
  return make(
    "p",
    {},
    "There is no QR code, because its encoder did not load. Save the file, or get a code from ",
    make("code", {}, "wgmap device add"),
    " or ",
    make("code", {}, "wgmap device rekey"),
    ". The machine that serves this page needs the package node-qrcode-generator.",
  );
}

function drawCode(encoder, text) {
  const code = encoder(SMALLEST_VERSION, ERROR_CORRECTION);
  code.addData(text);
  code.make();
  const modules = code.getModuleCount();
  const squares = [];
  for (let row = 0; row < modules; row++) {
    for (let column = 0; column < modules; column++) {
      if (code.isDark(row, column)) squares.push(`M${QUIET_ZONE + column} ${QUIET_ZONE + row}h1v1h-1z`);
    }
  }
  const size = modules + 2 * QUIET_ZONE;
  const attributes = { id: "code", viewBox: `0 0 ${size} ${size}`, role: "img", "aria-label": "QR code for the WireGuard app", "shape-rendering": "crispEdges" };
  return draw("svg", attributes, draw("rect", { width: size, height: size, fill: "white" }), draw("path", { d: squares.join(""), fill: "black" }));
}
