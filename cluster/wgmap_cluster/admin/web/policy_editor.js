// The editor of a tenant's policy. If somebody else applies one meanwhile, it shows their changes beside the draft,
// which cannot be applied until they are merged into it or declined.

import { change } from "./api.js";
import { outcome } from "./dialogs.js";
import { make } from "./dom.js";
import { Draft } from "./drafts.js";
import { ask } from "./forms.js";
import { changedLines, loadDiff, merge } from "./merge.js";
import { confirmApply } from "./policy_changes.js";

const EXAMPLE = '[rules.database]\nfrom = ["web env=prod"]\nto = ["db env=prod"]\nports = ["tcp/5432", "icmp"]';

export class PolicyEditor {
  // `refresh` fetches the policy again and calls `follow`. `redraw` is called when the editor opens or closes.
  constructor(tenant, refresh, redraw) {
    Object.assign(this, { tenant, refresh, redraw });
    this.draft = new Draft("policy", tenant);
    this.base = null; // the text from which the draft was made, or null without a draft
    this.policy = null; // the one in force
    this.shownText = null; // the text whose changes are shown
    this.isSaved = true;
    const attributes = { id: "draft", class: "mono", rows: 20, wrap: "off", placeholder: EXAMPLE, autocapitalize: "off", spellcheck: "false" };
    this.area = make("textarea", { ...attributes, "aria-label": "The policy, in TOML", oninput: () => this.save() });
    this.theirs = make("div", { id: "theirs", class: "stack", tabindex: -1 });
    this.failure = make("div", { role: "alert" });
    this.compareButton = make("button", { type: "button", id: "compare", class: "primary", onclick: () => this.compare() }, "Compare");
    const discard = make("button", { type: "button", id: "discard", onclick: () => this.askToDiscard() }, "Discard");
    const hint = make("span", { class: "soft" }, "Nothing changes until you have compared and applied it.");
    this.element = make("div", { id: "editor", class: "stack", hidden: true }, this.theirs, this.area, this.failure, make("div", { class: "status" }, this.compareButton, discard, hint));
    const saved = this.draft.load();
    if (saved) [this.base, this.area.value] = saved;
    addEventListener("beforeunload", (event) => this.isSaved || event.preventDefault());
  }

  isOpen() {
    return this.base !== null;
  }

  inForce() {
    return this.policy.text ?? "";
  }

  open() {
    this.base = this.area.value = this.inForce();
    this.save();
    this.failure.replaceChildren();
    this.redraw();
    this.area.setSelectionRange(0, 0);
    this.area.focus();
  }

  close() {
    this.base = null;
    this.isSaved = true;
    this.draft.discard();
    this.drawTheirs();
    this.redraw();
  }

  save() {
    this.isSaved = this.draft.save([this.base, this.area.value]);
  }

  askToDiscard() {
    if (this.area.value === this.base) this.close();
    else ask({ title: "Discard your draft?", parts: [], verb: "Discard", isDangerous: true, submit: () => this.close() });
  }

  // Take note of the policy in force.
  follow(policy) {
    this.policy = policy;
    this.drawTheirs();
  }

  isOvertaken() {
    return this.isOpen() && ![this.base, this.area.value].includes(this.inForce());
  }

  async drawTheirs() {
    const text = this.isOvertaken() ? this.inForce() : null;
    if (text === this.shownText) return;
    this.shownText = text;
    this.theirs.replaceChildren();
    const library = text !== null && (await loadDiff());
    if (text === null || text !== this.shownText) return;
    const what = this.policy.text === null ? "Somebody else has removed the policy" : `${this.policy.operator} has applied another policy`;
    const advice = library ? "These are their changes:" : "Copy what you need from their text:";
    const keepBoth = library ? make("button", { type: "button", id: "merge", class: "primary", onclick: () => this.merge(library) }, "Keep both") : null;
    const keepMine = make("button", { type: "button", id: "keep-mine", class: "danger", onclick: () => this.rebase() }, "Keep only my text");
    this.theirs.replaceChildren(
      outcome("warn", `${what} since you began to edit. ${advice}`),
      make("pre", { class: "sheet mono", tabindex: 0 }, library ? changedLines(library, this.base, text) : text),
      make("div", { class: "status" }, keepBoth, keepMine),
    );
  }

  merge(library) {
    const { text, conflicts } = merge(library, this.base, this.area.value, this.inForce());
    this.area.value = text;
    this.rebase();
    if (!conflicts) return;
    this.failure.replaceChildren(outcome("warn", "You have both changed the lines between <<<<<<< and >>>>>>>. Keep what is right, and delete the marks."));
    selectLine(this.area, text.split("\n").findIndex((line) => line.startsWith("<<<<<<<")) + 1);
  }

  rebase() {
    this.base = this.inForce();
    this.save();
    this.failure.replaceChildren();
    this.drawTheirs();
    this.area.focus();
  }

  async compare() {
    const text = this.area.value;
    this.failure.replaceChildren();
    this.compareButton.disabled = true;
    const diff = await change("POST", `/v1/policy/diff?tenant=${encodeURIComponent(this.tenant)}`, { text }).catch((error) => error);
    if (!(diff instanceof Error) && diff.etag !== this.policy.etag) await this.refresh();
    this.compareButton.disabled = false;
    if (!this.element.checkVisibility()) return; // The operator has left meanwhile.
    this.compareButton.focus();
    if (diff instanceof Error) {
      this.complain("bad", diff.message);
      selectLine(this.area, Number(/\bline (\d+)/.exec(diff.message)?.[1]));
    } else if (this.isOvertaken()) {
      this.complain("warn", "First choose what becomes of the other person's changes.");
      this.theirs.focus();
    } else if (diff.etag !== this.policy.etag) this.complain("warn", "The policy has just changed. Compare again.");
    else if (!diff.changed) this.complain("good", "This policy is in force already.");
    else confirmApply(text, diff, this.policy.text === null, (isApplied) => this.afterApply(text, isApplied));
  }

  complain(kind, text) {
    this.failure.replaceChildren(outcome(kind, text));
    this.failure.scrollIntoView({ block: "nearest" });
  }

  async afterApply(text, isApplied) {
    if (isApplied && text === this.area.value) this.close();
    else if (isApplied) this.base = text; // More was typed while it was compared.
    await this.refresh();
    if (!isApplied) this.complain("warn", "Not applied: somebody else has changed the policy meanwhile.");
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
