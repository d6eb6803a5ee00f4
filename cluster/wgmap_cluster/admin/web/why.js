// The form that asks whether the policy in force allows a connection, and why.

import * as address from "./address.js";
import { get } from "./api.js";
import { field, outcome, textInput } from "./dialogs.js";
import { make } from "./dom.js";

export class Why {
  constructor(tenant) {
    this.tenant = tenant;
    this.question = null; // the query of the last request
    this.asked = 0; // a request counter; only the latest request's response is shown
    this.answer = make("div", { id: "verdict", class: "stack", role: "status" });
    const end = { required: true, maxlength: 63, placeholder: "name or address" };
    const source = textInput("source", end);
    const destination = textInput("destination", end);
    const service = textInput("service", { maxlength: 32, placeholder: "any" });
    this.inputs = { source, destination, service };
    const onsubmit = (event) => {
      event.preventDefault();
      address.record({ source: source.value.trim(), destination: destination.value.trim(), service: service.value.trim() });
      this.show();
    };
    const form = make(
      "form",
      { class: "card stack", onsubmit },
      make("div", { class: "pair" }, field("Source", source), field("Destination", destination)),
      field("Service", service, "Such as tcp/22, udp/53 or icmp."),
      make("div", {}, make("button", { id: "why" }, "Explain")),
      this.answer,
    );
    this.element = make("section", {}, make("h2", {}, "Why is it allowed or denied?"), form);
  }

  // Fill in and send the query from the URL, if it has one.
  show() {
    for (const [name, input] of Object.entries(this.inputs)) input.value = address.get(name);
    const question = { tenant: this.tenant, source: address.get("source"), destination: address.get("destination"), service: serviceName(address.get("service")) };
    this.question = question.source ? new URLSearchParams(question) : null;
    this.askAgain();
  }

  // Repeat the last query, if there was one, and replace its verdict.
  async askAgain() {
    const request = ++this.asked;
    this.answer.replaceChildren();
    if (this.question === null) return;
    const parts = await get(`/v1/policy/why?${this.question}`).then(verdict, (error) => [outcome("warn", error.message)]);
    if (request === this.asked) this.answer.replaceChildren(...parts);
  }
}

// A bare number is a TCP port, as for `wgmap policy why`.
function serviceName(text) {
  return /^\d+$/.test(text) ? `tcp/${text}` : text;
}

function verdict({ source, destination, service, has_policy: hasPolicy, allowed, rules, exception, nearest }) {
  if (!hasPolicy) return [outcome("good", "Allowed: there is no policy.")];
  if (allowed && !rules.length) return [outcome("good", `Allowed: both ends are ${source}.`)];
  if (exception) return [outcome("warn", `Allowed by ${rules.join(", ")}, but ${exception}.`)];
  if (allowed) return [outcome("good", `Allowed by ${rules.join(", ")}: ${source} may open ${service ?? "something"} at ${destination}.`)];
  const denial = outcome("bad", `Denied: no rule lets ${source} open ${service ?? "anything"} at ${destination}.`);
  if (!nearest.length) return [denial];
  const items = nearest.map(({ rule, lacks }) => make("li", {}, make("b", {}, rule), `: ${lacks.join("; ")}`));
  return [denial, make("p", { class: "soft" }, "The nearest rules, and what they lack:"), make("ul", { class: "reasons" }, items)];
}
