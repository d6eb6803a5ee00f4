// A browser never retries a module that failed to load, and the server closes connections
// that are slow or unauthenticated. Without this the web UI would say "connecting" for ever.
addEventListener(
  "error",
  (event) => {
    if (event.target.type !== "module") return;
    const tries = Number(sessionStorage.getItem("reloads"));
    sessionStorage.setItem("reloads", tries + 1);
    setTimeout(() => location.reload(), 1000 * 2 ** Math.min(tries, 6));
  },
  true,
);
