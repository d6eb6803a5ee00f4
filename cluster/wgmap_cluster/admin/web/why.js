// The form that asks whether the policy in force allows a connection, and why.

import * as address from "./address.js";
import { get } from "./api.js";
import { outcome } from "./dialogs.js";
import { make, update } from "./dom.js";
import { addNote, bodyOf, field, pair, removeNotes, textInput } from "./fields.js";
import { explain } from "./refusals.js";

export class Why {
  constructor(tenant) {
    this.tenant = tenant;
    this.question = null; // the query of the last request
    this.asked = 0; // a request counter; only the latest request's response is shown
    this.answer = make("div", { id: "verdict", class: "stack", role: "status" });
    const end = { required: true, placeholder: "name or address" };
    const source = textInput("source", end);
    const destination = textInput("destination", end);
    const service = textInput("service", { maxlength: 32, placeholder: "any" });
    const exit = textInput("exit-node", { placeholder: "none" });
    this.inputs = [source, destination, service, exit];
    const onsubmit = (event) => {
      event.preventDefault();
      address.record(bodyOf(this.inputs));
      this.show();
    };
    this.form = make(
      "form",
      { class: "card stack", onsubmit },
      pair(field("Source", source), field("Destination", destination)),
      pair(field("Service", service, "Such as tcp/22, udp/53 or icmp."), field("Exit node", exit, "For a public address.")),
      make("div", {}, make("button", { id: "why" }, "Explain")),
      this.answer,
    );
    this.element = make("section", {}, make("h2", {}, "Why is it allowed or denied?"), this.form);
  }

  // Fill in and send the query from the URL, if it has one.
  show() {
    for (const input of this.inputs) input.value = address.get(input.name);
    const question = { ...bodyOf(this.inputs), tenant: this.tenant, service: serviceName(address.get("service")) };
    this.question = question.source ? new URLSearchParams(question) : null;
    this.answer.replaceChildren();
    this.askAgain();
  }

  // Repeat the last query, if there was one. A verdict changes with the policy, with tags and with suspensions.
  async askAgain() {
    const request = ++this.asked;
    const answer = this.question && (await get(`/v1/policy/why?${this.question}`).catch((error) => error));
    if (request !== this.asked) return;
    removeNotes(this.form);
    if (!(answer instanceof Error)) return update(this.answer, answer ? verdict(answer) : []);
    const { text, control } = answer.isUnanswered ? { text: answer.message } : explain(answer, this.form);
    if (control) addNote(control, "bad", text);
    update(this.answer, control ? [] : [outcome("warn", text)]);
  }
}

// A bare number is a TCP port, as for `wgmap policy why`.
function serviceName(text) {
  return /^\d+$/.test(text) ? `tcp/${text}` : text;
}

function verdict({ source, destination, service, has_policy: hasPolicy, allowed, rules, exception, nearest }) {
  if (exception && !allowed) return [outcome("bad", `Denied: ${exception}.`)];
  if (!hasPolicy) return [outcome("good", "Allowed: there is no policy.")];
  if (allowed && !rules.length) return [outcome("good", `Allowed: both ends are ${source}.`)];
  if (exception) return [outcome("warn", `Allowed by ${rules.join(", ")}, but ${exception}.`)];
  if (allowed) return [outcome("good", `Allowed by ${rules.join(", ")}: ${source} may open ${service ?? "something"} at ${destination}.`)];
  const denial = outcome("bad", `Denied: no rule lets ${source} open ${service ?? "anything"} at ${destination}.`);
  if (!nearest.length) return [denial];
  const items = nearest.map(({ rule, lacks }) => make("li", {}, make("b", {}, rule), `: ${lacks.join("; ")}`));
  return [denial, make("p", { class: "soft" }, "The nearest rules, and what they lack:"), make("ul", { class: "reasons" }, items)];
}
