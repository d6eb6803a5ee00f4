// What a person has typed and not yet sent. It outlasts Esc, a reload and an expired sign-in, but not the tab.

import * as session from "./session.js";

export class Draft {
  // `subject` tells it from the caller's other drafts.
  constructor(...subject) {
    this.key = `wgmap-draft ${JSON.stringify([session.rights?.name, session.rights?.tenant, ...subject])}`;
  }

  // Return the saved value, or null.
  load() {
    return JSON.parse(sessionStorage.getItem(this.key));
  }

  // Returns false if the browser has no room for it.
  save(value) {
    try {
      sessionStorage.setItem(this.key, JSON.stringify(value));
      return true;
    } catch {
      this.discard(); // An older text would pass for the last one.
      return false;
    }
  }

  discard() {
    sessionStorage.removeItem(this.key);
  }
}
