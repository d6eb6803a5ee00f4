// A browser never asks again for a module that it did not get, and the server closes connections
// that are slow or show no token. Without this the web UI would say "connecting" for ever.
addEventListener(
  "error",
  (event) => {
    if (event.target instanceof HTMLScriptElement) setTimeout(() => location.reload(), 1000);
  },
  true,
);
