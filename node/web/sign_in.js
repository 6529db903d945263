// The pages that precede a session: the sign-in form, and the wait for the token's rights.

import { useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { currentToken, setToken } from "./api.js";
import { StatusIcon, Logo, Note, asSentence, useAction } from "./components.js";

const TOKEN = /^[\x21-\x7e]+$/;

export const UnknownRights = ({ problem, onSignOut }) => html`
  <main class="sign-in">
    <form>
      <${Logo} />
      <h1 id="view-title">Connecting to the ledger</h1>
      <${Note} tone="warn" role="alert">Your rights could not be read. ${asSentence(problem.message)} Trying again…<//>
      ${currentToken() && html`<button type="button" onClick=${onSignOut}>Sign out</button>`}
    </form>
  </main>`;

export function SignIn({ reason, onToken }) {
  const [text, setText] = useState("");
  const [check, isBusy, problem] = useAction(async () => {
    const token = text.trim();
    if (!TOKEN.test(token)) throw new Error("A token contains only ASCII letters, digits and punctuation");
    setToken(token);
    await onToken();
  });
  const submit = (event) => {
    event.preventDefault();
    check();
  };
  const message = problem && problem.status !== 401 ? asSentence(problem.message) : reason;
  return html`
    <main class="sign-in">
      <form onSubmit=${submit}>
        <${Logo} />
        <h1 id="view-title">Sign in to the ledger</h1>
        ${message && html`<p class="note warn" role="alert"><${StatusIcon} tone="warn" /><span>${message}</span></p>`}
        <label for="token">API token</label>
        <input id="token" type="password" autocomplete="current-password" spellcheck="false" required
          value=${text} onInput=${(event) => setText(event.target.value)} />
        <button class="main" disabled=${isBusy}>Sign in</button>
        <p class="soft">The cluster operator creates tokens with <code>bitnexus token issue NAME --may read</code>.
          Your token is stored only until you close this tab.</p>
      </form>
    </main>`;
}
