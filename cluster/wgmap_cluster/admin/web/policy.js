// The ACL of one tenant: its policy text, an editor for it, and the form that tests a connection
// against it.

import { change, get } from "./api.js";
import { outcome } from "./dialogs.js";
import { counted, make, relativeTime, update } from "./dom.js";
import { confirmApply, confirmRemove } from "./policy_changes.js";
import * as session from "./session.js";
import { Why } from "./why.js";

const TITLE = "Access rules";
const EXAMPLE = '[rules.database]\nfrom = ["web env=prod"]\nto = ["db env=prod"]\nports = ["tcp/5432", "icmp"]';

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
    await this.page?.refresh();
  }
}

class PolicyPage {
  constructor(tenant) {
    this.tenant = tenant;
    this.policy = null; // the last response of /v1/policy
    this.draftBase = null; // the ETag of the policy from which the draft was made, or null without a draft
    this.asked = 0; // a request counter; only the latest request's response is shown
    this.why = new Why(tenant);
    this.notices = make("div", { class: "notices" });
    this.viewer = make("div", { id: "policy", class: "stack" });
    this.draft = make("textarea", { id: "draft", class: "mono", rows: 20, wrap: "off", placeholder: EXAMPLE, autocapitalize: "off", spellcheck: "false", "aria-label": "The policy, in TOML" });
    this.failure = make("div", { role: "alert" });
    this.compareButton = make("button", { id: "compare", class: "primary" }, "Compare");
    const discard = make("button", { type: "button", id: "discard", onclick: () => this.endDraft() }, "Discard");
    const hint = make("span", { class: "soft" }, "Nothing changes until you have compared and applied it.");
    const onsubmit = (event) => {
      event.preventDefault();
      this.compare();
    };
    this.editor = make("form", { id: "editor", class: "stack", hidden: true, onsubmit }, this.draft, this.failure, make("div", { class: "status" }, this.compareButton, discard, hint));
  }

  show() {
    this.refresh();
    this.why.show();
    const policy = make("section", {}, make("h2", {}, "Policy"), this.viewer, this.editor);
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
    if (this.policy && this.policy.etag !== answer.etag) this.why.askAgain();
    this.policy = answer;
    this.draw();
  }

  draw() {
    const isEditing = this.draftBase !== null;
    this.viewer.hidden = isEditing;
    this.editor.hidden = !isEditing;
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
    const edit = make("button", { type: "button", id: "edit-policy", class: "primary", onclick: () => this.startDraft() }, exists ? "Edit" : "Write a policy");
    const remove = make("button", { type: "button", id: "remove-policy", class: "danger", onclick: () => confirmRemove(this.policy, () => this.refresh()) }, "Remove");
    return make("div", { class: "status" }, session.mayOperate() ? [edit, exists ? remove : null] : []);
  }

  startDraft() {
    this.draftBase = this.policy.etag;
    this.draft.value = this.policy.text ?? "";
    this.failure.replaceChildren();
    this.draw();
    this.draft.setSelectionRange(0, 0);
    this.draft.focus();
  }

  endDraft() {
    this.draftBase = null;
    this.draw();
  }

  async compare() {
    const text = this.draft.value;
    this.failure.replaceChildren();
    this.compareButton.disabled = true;
    const diff = await change("POST", `/v1/policy/diff?tenant=${encodeURIComponent(this.tenant)}`, { text }).catch((error) => error);
    this.compareButton.disabled = false;
    if (!this.editor.isConnected || this.editor.hidden) return; // The operator has left meanwhile.
    if (diff instanceof Error) {
      this.failure.replaceChildren(outcome("bad", diff.message));
      selectLine(this.draft, Number(/\bline (\d+)/.exec(diff.message)?.[1]));
      this.failure.scrollIntoView({ block: "nearest" });
    } else if (!diff.changed) {
      this.failure.replaceChildren(outcome("good", "This policy is in force already."));
    } else {
      confirmApply(text, diff, diff.etag !== this.draftBase, async () => {
        await this.refresh();
        this.endDraft();
      });
    }
  }
}

// Select a line of a text area, counted from 1, and scroll to it. Does nothing if there is no such line.
function selectLine(area, number) {
  const lines = area.value.split("\n");
  const line = lines[number - 1];
  if (line === undefined) return;
  const start = lines.slice(0, number - 1).reduce((sum, before) => sum + before.length + 1, 0);
  area.focus();
  area.setSelectionRange(start, start + line.length);
  area.scrollTop = (area.scrollHeight * number) / lines.length - area.clientHeight / 2;
}
