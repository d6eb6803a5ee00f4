// A field for a tenant's name. A menu of a thousand would be useless, so the server suggests names as one types.

import { get } from "./api.js";
import { make, options, update } from "./dom.js";
import { field, textInput } from "./fields.js";
import * as session from "./session.js";

const MAX_SUGGESTIONS = 20;
const WAIT_MS = 200; // the debounce delay between the last keystroke and the query

// Return the input element, and the list of suggestions that must be put beside it.
export function tenantInput(id, attributes) {
  const list = make("datalist", { id: `${id}-names` });
  const input = textInput(id, { name: "tenant", list: list.id, maxlength: 63, onfocus: suggest, oninput: soon, ...attributes });
  let timer = null;

  function soon() {
    clearTimeout(timer);
    timer = setTimeout(suggest, WAIT_MS);
  }

  async function suggest() {
    const search = input.value;
    const rows = await get(`/v1/tenants?${new URLSearchParams({ search, limit: MAX_SUGGESTIONS })}`).catch(() => []);
    if (search === input.value) update(list, options(rows.map((row) => [row.name, row.description])));
  }

  return [input, list];
}

// Return a dialog's field for the tenant of a new peer, which is null without a choice, and a function that reads it.
// With several tenants there is no default: a peer in the wrong one would reach that tenant's hosts.
export function tenantField() {
  if (!session.seesSeveral) return { element: null, value: session.chosen };
  const [input, list] = tenantInput("into", { required: true, value: session.chosen() });
  return { element: field("Tenant", [input, list]), value: () => input.value.trim().toLowerCase() };
}
