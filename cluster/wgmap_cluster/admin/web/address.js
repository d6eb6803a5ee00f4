// The page's URL fragment, such as #peers?tenant=acme&search=shop&peer=acme/shop-1.
//
// It is the only record of the view, the chosen tenant, the filters and the open peer. So a reload,
// the back button and a link in a ticket all show the same page.

export function view() {
  return location.hash.slice(1).split("?")[0];
}

function parameters() {
  return Object.fromEntries(new URLSearchParams(location.hash.slice(1 + view().length)));
}

// Return a parameter, or an empty string.
export function get(name) {
  return parameters()[name] ?? "";
}

// Return the URL fragment of a view. It keeps the chosen tenant, unless `values` names another one.
export function link(name, values = {}) {
  const pairs = Object.entries({ tenant: get("tenant"), ...values }).filter(([, value]) => value);
  const query = String(new URLSearchParams(pairs)).replaceAll("%2F", "/");
  return query ? `#${name}?${query}` : `#${name}`;
}

export function go(name, values = {}) {
  location.hash = link(name, values);
}

// Return the current URL fragment with these parameters changed. An empty string removes a
// parameter.
export function changed(values) {
  return link(view(), { ...parameters(), ...values });
}

// Update the URL to match what the page already shows. The view is not redrawn, and the browser's history gets no entry.
export function record(values) {
  history.replaceState("peer" in values ? history.state : null, "", changed(values));
}

// Record the open peer, so that the back button closes its panel. The next peer uses the same entry of the history.
export function recordPeer(peer) {
  if (history.state?.isForPanel || get("peer")) record({ peer });
  else history.pushState({ isForPanel: true }, "", changed({ peer }));
}

// Return whether two URLs differ only in the open peer.
export function isSameView(...urls) {
  const [first, second] = urls.map((url) => new URL(url).hash.replace(/[?&]peer=[^&]*$/, ""));
  return first === second;
}
