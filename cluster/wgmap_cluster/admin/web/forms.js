// Forms in the dialog that make one change. What was typed stays until that is done, or is cancelled.

import { actions, close, closed, heading, outcome, show } from "./dialogs.js";
import { make } from "./dom.js";
import { Draft } from "./drafts.js";
import { addNote, bodyOf, controlsOf, field, fill, fillFromApi, removeNotes, textInput, typedIn } from "./fields.js";
import { explain } from "./refusals.js";
import * as session from "./session.js";

export const DECLINED = Symbol("declined"); // a result of `submit` that keeps the form open

class Form {
  constructor({ title, parts, verb, submit, isDangerous = false, confirmation = null, subject = "this peer", values = {} }) {
    Object.assign(this, { submit, confirmation, subject });
    this.button = make("button", { id: "submit", class: isDangerous ? "danger sure" : "primary" }, verb);
    this.cancel = make("button", { type: "button", id: "cancel", onclick: () => this.end() }, "Cancel");
    this.failure = make("div", { role: "alert", tabindex: -1 });
    this.typed = confirmation === null ? null : textInput("sure", { name: null });
    const sure = this.typed && field(`Type ${confirmation} to confirm`, this.typed);
    const listeners = { onsubmit: (event) => this.onSubmit(event), oninput: () => this.onInput() };
    this.element = make("form", listeners, heading(title), parts, sure, this.failure, actions(this.cancel, this.button));
    this.controls = controlsOf(this.element);
    for (const control of this.controls) if (control.name in values) fillFromApi(control, values[control.name]);
    this.initial = new Map(this.controls.map((control) => [control, typedIn(control)]));
    this.draft = new Draft(title, session.chosen(), ...this.controls.map((control) => control.name));
    this.restoreDraft();
    this.setBusy(false);
  }

  // Whether a request may have taken effect unseen. The form may then hold the only copy of a private key.
  get hasLostAnswer() {
    return "lostAnswer" in this.element.dataset;
  }

  changed() {
    return this.controls.filter((control) => typedIn(control) !== this.initial.get(control));
  }

  onInput() {
    this.setBusy(this.element.ariaBusy === "true");
    this.draft.save(this.changed().map((control) => [control.name, this.initial.get(control), typedIn(control)]));
  }

  restoreDraft() {
    const saved = this.draft.load() ?? [];
    for (const [name, initial, typed] of saved) {
      const control = this.controls.find((each) => each.name === name);
      if (![initial, typed].includes(typedIn(control))) this.noteTheirs(control);
      fill(control, typed);
    }
    if (saved.length) this.element.firstElementChild.after(make("p", { class: "soft", id: "restored" }, "This is what you had typed. Cancel discards it."));
  }

  // Take over the values that a colleague has saved. A field that both have changed keeps its text, and shows theirs below.
  rebase(values) {
    const mine = new Map(this.changed().map((control) => [control, typedIn(control)]));
    for (const control of this.controls) {
      const before = this.initial.get(control);
      fillFromApi(control, values[control.name]);
      this.initial.set(control, typedIn(control));
      if (!mine.has(control)) continue;
      if (![before, mine.get(control)].includes(typedIn(control))) this.noteTheirs(control);
      fill(control, mine.get(control));
    }
    this.onInput();
  }

  noteTheirs(control) {
    const theirs = this.initial.get(control);
    addNote(control, "warn", `Somebody else has changed this to: ${{ true: "on", false: "off", "": "nothing" }[theirs] ?? theirs}`);
  }

  setBusy(isBusy) {
    this.element.ariaBusy = String(isBusy);
    this.cancel.disabled = isBusy; // A request cannot be cancelled once it is sent.
    this.button.disabled = isBusy || (this.typed !== null && this.typed.value.trim() !== this.confirmation);
  }

  async onSubmit(event) {
    event.preventDefault();
    this.setBusy(true);
    this.failure.replaceChildren();
    removeNotes(this.element);
    try {
      if ((await this.submit(this)) !== DECLINED) this.end();
    } catch (error) {
      if (error.isUnanswered) this.element.dataset.lostAnswer = "";
      this.showRefusal(error);
    }
    this.setBusy(false);
  }

  showRefusal(error) {
    const { text, control } = explain(error, this.element, this.subject);
    const message = control ? addNote(control, "bad", text) : this.failure.appendChild(outcome("bad", text));
    (control ?? this.failure).focus({ preventScroll: true });
    message.scrollIntoView({ block: "center" });
  }

  end() {
    this.draft.discard();
    if (this.element.isConnected) close();
  }

  // Ask a further question in the middle of `submit`, and return whether the answer is yes. The form returns afterwards.
  async confirm({ title, parts, verb }) {
    const { promise, resolve } = Promise.withResolvers();
    const back = make("button", { type: "button", id: "cancel", onclick: () => resolve(false) }, "Back");
    const yes = make("button", { type: "button", id: "submit", class: "danger sure", onclick: () => resolve(true) }, verb);
    await show(make("div", { class: "stack" }, heading(title), parts, actions(back, yes)));
    const isSure = await Promise.race([promise, closed().then(() => false)]);
    await show(this.element);
    return isSure;
  }
}

// Show a form. `submit` gets it and makes the request. Then the form closes, unless `submit` has shown something else,
// returns DECLINED or throws. With `confirmation`, the button works only once that text has been typed. `subject` is
// what the request changes.
export function ask(settings) {
  show(new Form(settings).element);
}

// Show a form that changes a row. `valuesOf` returns a row's values by the names of the controls, and `load` fetches
// it again. `save` gets the changed fields, the row to which they apply, and the form.
export function askToEdit({ row, valuesOf, load, save, ...settings }) {
  async function submit(form) {
    if (!form.changed().length) return undefined;
    try {
      return await save(bodyOf(form.changed()), row, form);
    } catch (error) {
      if (error.status !== 412) throw error;
      row = await load();
      form.rebase(valuesOf(row));
      throw new Error(`Not saved: somebody else has changed ${form.subject} meanwhile. The form now has their changes and yours; check it, and save again.`, { cause: error });
    }
  }

  ask({ verb: "Save", values: valuesOf(row), submit, ...settings });
}
