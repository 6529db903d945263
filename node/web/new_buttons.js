// The buttons that open an account and start a transfer, if the token has the rights.

import { html } from "./html.js";
import { mayOpen } from "./rights.js";

/** A scope of exact names has no name for a further account. */
const hasNewNames = ({ users }) => users.length === 0 || users.some((pattern) => pattern.endsWith("*"));

export const NewButtons = ({ access }) => mayOpen("#open-account") && html`
  <p class="take-away">${hasNewNames(access) && html`<a class="button" href="#open-account">Open an account</a>`}
    ${mayOpen("#new-transfer") && html`<a class="button main" href="#new-transfer">New transfer</a>`}</p>`;
