// The ACL of one tenant: its policy text, an editor for it, and the form that tests a connection
// against it.

import { get } from "./api.js";
import { outcome } from "./dialogs.js";
import { counted, make, relativeTime, update } from "./dom.js";
import { confirmRemove } from "./policy_changes.js";
import { PolicyEditor } from "./policy_editor.js";
import * as session from "./session.js";
import { Why } from "./why.js";

const TITLE = "Access rules";

export class AccessRules {
  constructor() {
    this.label = TITLE;
    // by tenant, so that a draft survives switching to other views and tenants
    this.pages = new Map();
    this.page = null;
  }

  show() {
    const tenant = session.chosenOrOnly();
    if (tenant === null) {
      this.page = null;
      const advice = "Each tenant has rules of its own. Choose one in the field at the top.";
      return [make("div", { class: "heading spaced" }, make("h1", {}, TITLE)), make("div", { class: "sheet empty" }, advice)];
    }
    if (!this.pages.has(tenant)) this.pages.set(tenant, new PolicyPage(tenant));
    this.page = this.pages.get(tenant);
    return this.page.show();
  }

  async refresh() {
    await Promise.all([this.page?.refresh(), this.page?.why.askAgain()]);
  }
}

class PolicyPage {
  constructor(tenant) {
    this.tenant = tenant;
    this.policy = null; // the last response of /v1/policy
    this.asked = 0; // a request counter; only the latest request's response is shown
    this.why = new Why(tenant);
    this.notices = make("div", { class: "notices" });
    this.viewer = make("div", { id: "policy", class: "stack" });
    this.editor = new PolicyEditor(tenant, () => this.refresh(), () => this.draw());
  }

  show() {
    this.refresh();
    this.why.show();
    const policy = make("section", {}, make("h2", {}, "Policy"), this.viewer, this.editor.element);
    return [
      make("div", { class: "heading" }, make("h1", {}, TITLE), make("span", { class: "soft" }, this.tenant)),
      this.notices,
      make("div", { class: "beside" }, policy, this.why.element),
    ];
  }

  async refresh() {
    const request = ++this.asked;
    const answer = await get(`/v1/policy?tenant=${encodeURIComponent(this.tenant)}`).catch((error) => error);
    if (request !== this.asked) return;
    const hasFailed = answer instanceof Error;
    update(this.notices, hasFailed ? [outcome("bad", `The policy cannot be read, so this page may be out of date: ${answer.message}`)] : []);
    if (hasFailed) return;
    this.policy = answer;
    this.editor.follow(answer);
    this.draw();
  }

  draw() {
    const isEditing = this.editor.isOpen();
    this.viewer.hidden = isEditing;
    this.editor.element.hidden = !isEditing;
    const { text, rules, operator, applied_at: time } = this.policy;
    if (text === null) {
      update(this.viewer, [make("div", { class: "sheet empty" }, "There is no policy, so every peer reaches every other."), this.buttons()]);
      return;
    }
    const origin = make("p", { id: "origin", class: "soft" }, `${counted(rules, "rule")}, applied by ${operator} `, relativeTime(time), ". Everything else is denied.");
    update(this.viewer, [origin, make("pre", { class: "sheet mono", tabindex: 0 }, text), this.buttons()]);
  }

  // A button outlives a refresh, so it reads `this.policy` when it is clicked.
  buttons() {
    const exists = this.policy.text !== null;
    const edit = make("button", { type: "button", id: "edit-policy", class: "primary", onclick: () => this.editor.open() }, exists ? "Edit" : "Write a policy");
    const remove = make("button", { type: "button", id: "remove-policy", class: "danger", onclick: () => confirmRemove(this.policy, () => this.refresh()) }, "Remove");
    return make("div", { class: "status" }, session.mayOperate() ? [edit, exists ? remove : null] : []);
  }
}
