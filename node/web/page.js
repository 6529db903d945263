// The page: its header, the view that the address names, and who is signed in.
//
// Relies on this node's HTTP interface alone. Whatever the ledger holds reaches the document as text.

import { html, render, useEffect, useLayoutEffect, useState } from "./vendor/preact.js";
import { followAddress, readAddress, restorePlace } from "./address.js";
import { BlockView } from "./block.js";
import { ask, useToken, whenRefused } from "./calls.js";
import { ChainView } from "./chain.js";
import { startAsking, stopAsking, useCluster } from "./cluster.js";
import { CutOff } from "./cut_off.js";
import { Footer, Header } from "./header.js";
import { Overview } from "./overview.js";
import { Title, focusTitle, forgetAnswers } from "./parts.js";
import { RecordView } from "./record.js";
import { SignIn } from "./sign_in.js";
import { StatementView } from "./statement.js";
import { TransactionView } from "./transaction.js";
import { UserView } from "./user.js";

const NOT_KNOWN = "This ledger does not know your token, or no longer does.";
const ANYBODY = { guarded: false, name: null, may: ["read", "record"], users: [] };
const SUBJECT_VIEWS = new Map([
  ["user", [UserView, (subject) => subject]],
  ["statement", [StatementView, (subject) => `Statement of ${subject}`]],
  ["transaction", [TransactionView, (subject) => `Transaction ${subject}`]],
  ["block", [BlockView, (subject) => `Block ${subject}`]],
]);
const VIEWS = new Map([
  ["overview", [Overview, () => "Overview"]],
  ["chain", [ChainView, () => "Chain"]],
  ["record", [RecordView, () => "Record"]],
]);

const Nothing = () => html`<${Title}>There is no such page<//><p>Search above, or go to the <a href="#overview">overview</a>.</p>`;

function find({ view, subject }) {
  const found = subject ? SUBJECT_VIEWS.get(view) : VIEWS.get(view);
  return found ?? [Nothing, () => "No such page"];
}

function Page() {
  const [access, setAccess] = useState(null);
  const [refusal, setRefusal] = useState(null);
  const [address, setAddress] = useState(readAddress);
  const seen = useCluster();

  const signOut = (reason) => {
    stopAsking();
    useToken("");
    forgetAnswers();
    setAccess(null);
    setRefusal((told) => reason || told || ""); // a call without a token takes no reason back
  };
  const enter = async (known) => {
    await startAsking(); // so that each view knows from the start whether this node is cut off
    setRefusal(null);
    setAccess(known);
  };

  useEffect(() => {
    whenRefused((hadToken) => signOut(hadToken ? NOT_KNOWN : ""));
    followAddress(() => setAddress(readAddress()));
    readAccess().then(enter, (problem) => {
      // A node that does not answer may do so again: its state is asked for each second.
      if (problem.status !== 401) enter(ANYBODY);
    });
  }, []);

  const [View, titleOf] = find(address);
  const ledger = seen.cluster?.name ?? "Ledger";
  useEffect(() => {
    document.title = refusal === null ? `${titleOf(address.subject)} · ${ledger}` : `Sign in · ${ledger}`;
  });

  if (access === null && refusal === null) return null;
  if (refusal !== null) return html`<${SignIn} reason=${refusal} onToken=${async () => enter(await readAccess())} />`;
  return html`
    <a class="skip" href="#main" onClick=${skipToMain}>Skip to the content</a>
    <${Header} seen=${seen} access=${access} view=${address.view} onSignOut=${() => signOut("")} />
    <main id="main" tabindex="-1">
      ${address.view !== "overview" && html`<${CutOff} seen=${seen} />`}
      <${Placed} key=${`${address.view}/${address.subject}`} address=${address}>
        <${View} ...${address} seen=${seen} access=${access} />
      <//>
    </main>
    <${Footer} seen=${seen} access=${access} />`;
}

/** Puts the reader where a view begins, or where they were before they left it. */
function Placed({ address, children }) {
  useLayoutEffect(() => {
    restorePlace();
    focusTitle();
  }, [address]);
  return children;
}

async function readAccess() {
  try {
    return await ask("api/v1/access");
  } catch (problem) {
    if (problem.status !== 404) throw problem;
    return ANYBODY; // an older node, which let the page itself in
  }
}

function skipToMain(event) {
  event.preventDefault();
  document.querySelector("#main").focus();
}

render(html`<${Page} />`, document.querySelector("#page"));
