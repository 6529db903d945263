// The draft of a form that records something. A draft has its id from the start and survives a
// reload, so a double click or a repeated request cannot record a duplicate. It belongs to one token.
// The draft has `sent` while the outcome of its request is unknown, and only then does it survive a sign-out.

import { useState } from "./vendor/preact.js";
import { html } from "./html.js";

const PREFIX = "bitnexus-draft";

/** Return the token's `draft` of the form `form`, with functions to `change` it, `discard` it and render a text `field`. */
export function useDraft(form, access, empty) {
  const key = `${PREFIX} ${form} ${access.name}`;
  const save = (next) => {
    sessionStorage.setItem(key, JSON.stringify(next));
    return next;
  };
  const [draft, setDraft] = useState(() => save(JSON.parse(sessionStorage.getItem(key)) ?? { ...empty, id: newId() }));
  const change = (part) => setDraft((previous) => save({ ...previous, ...part }));
  const field = (name, title, { class: width, ...more } = {}) => html`
    <label class=${width}>${title}<input type="text" autocomplete="off" value=${draft[name]}
      onInput=${(event) => change({ [name]: event.target.value })} ...${more} /></label>`;
  return { draft, change, discard: () => sessionStorage.removeItem(key), field };
}

/** Delete the drafts of all tokens, except the drafts that may have been recorded. */
export function discardUnsentDrafts() {
  for (const [key, draft] of Object.entries(sessionStorage)) {
    if (key.startsWith(PREFIX) && !JSON.parse(draft).sent) sessionStorage.removeItem(key);
  }
}

/** Generate a UUIDv7. Time-ordered ids improve locality in the node's index. */
export function newId() {
  const bytes = crypto.getRandomValues(new Uint8Array(16));
  const time = Date.now().toString(16).padStart(12, "0");
  const hex = time + Array.from(bytes.subarray(6), (byte) => byte.toString(16).padStart(2, "0")).join("");
  const variant = ((parseInt(hex[16], 16) & 3) | 8).toString(16);
  return [hex.slice(0, 8), hex.slice(8, 12), `7${hex.slice(13, 16)}`, variant + hex.slice(17, 20), hex.slice(20)].join("-");
}
