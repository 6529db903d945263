// Verifies a transaction's inclusion proof in the browser. The user supplies the cluster id from an
// independent source, because a malicious node could report a false one.

import { html, useState } from "./vendor/preact.js";
import { fetchText, writeJson } from "./api.js";
import { Copy, StatusIcon, ErrorNote, saveFile, useAction } from "./components.js";
import { Steps } from "./steps.js";
import { moment } from "./format.js";

const STORAGE_KEY = "bitnexus-ledger-id";
const CLUSTER_ID = /^[0-9a-f]{64}$/;

export function ProofCheck({ transaction, cluster }) {
  const { id } = transaction;
  const known = loadClusterId();
  const [clusterId, setClusterId] = useState(known?.id ?? "");
  const [result, setResult] = useState(null);
  const canCheck = Boolean(globalThis.crypto?.subtle);
  const file = `proof-${id}.json`;
  const command = `bitnexus proof verify ${file} --cluster-id ${clusterId || "CLUSTER-ID"}`;
  // A record with a condition is proved as a decision.
  const path = `api/v1/ledger/proofs/${id}`;
  const read = () => fetchText(path).catch((error) => (error.status === 404 ? fetchText(`${path}/decision`) : Promise.reject(error)));

  const [check, isBusy, problem] = useAction(async () => {
    const wanted = clusterId.trim().toLowerCase();
    if (!CLUSTER_ID.test(wanted)) throw new Error("The cluster id must be 64 hexadecimal characters");
    setResult(null);
    const [{ checkFile }, proof] = await Promise.all([import("./account_proof.js"), read()]);
    const checked = await checkFile(proof, wanted);
    if (checked.ok) saveClusterId(wanted);
    setResult(checked.ok ? compare(checked, transaction) : checked);
  });
  const [save, , saveProblem] = useAction(async () => saveFile(file, await read(), "application/json"));
  const submit = (event) => {
    event.preventDefault();
    check();
  };

  return html`
    <section class="card proof" aria-labelledby="proof-title"><h2 id="proof-title">Proof</h2>
      <p>A proof uses hashes and signatures to show that this transaction is in the ledger and has not been modified.
        It is verified against the cluster id. Get that id from a source other than this node, such as a contract or a colleague.</p>
      ${canCheck ? html`
        <form class="check" onSubmit=${submit}>
          <label for="cluster-id">Cluster id</label>
          <input id="cluster-id" type="text" class="code" value=${clusterId} autocomplete="off" spellcheck="false"
            onInput=${(event) => setClusterId(event.target.value)} />
          <button class="main" disabled=${isBusy}>Verify proof</button>
          <p class="soft">${known ? `Saved in this browser on ${moment(known.since)}.` : html`
            No cluster id yet? <button type="button" class="link" onClick=${() => setClusterId(cluster?.cluster_id ?? "")}>Use the id reported by this node</button>
            ${" "}and confirm it later. This browser will remember it.`}</p>
        </form>` : html`
        <p class="note warn"><${StatusIcon} tone="warn" /><span>The browser disables cryptography on pages served over plain HTTP from another host.
          Download the proof and verify it with the command below or with the offline checker.</span></p>`}
      ${problem && html`<${ErrorNote} problem=${problem} />`}
      ${result && html`<${Steps} key=${result} result=${result}
        good="The proof is valid: this transaction is in the ledger, as shown above."
        bad="The proof is invalid. Do not rely on this transaction until you have verified it on another node." />`}
      <details class="fold" open=${!canCheck}><summary>Verify offline</summary>
        <p>A malicious node could also tamper with this page. Download the proof and verify it on the command line or with the
          checker, a standalone HTML file that you open from your own disk.</p>
        <p class="take-away"><button type="button" onClick=${save}>Download proof</button>
          <a class="button" href="checker.html" download="bitnexus-checker.html">Download checker</a></p>
        ${saveProblem && html`<${ErrorNote} problem=${saveProblem} />`}
        <div class="source"><${Copy} text=${command} what="the command" /><pre tabindex="0">${command}</pre></div>
      </details>
    </section>`;
}

/** Add a step that compares the proved transaction with the displayed one, which came from a separate request. */
function compare(checked, shown) {
  const { decision } = checked;
  const proved = checked.transaction ?? { id: decision?.id, payload: null, ...decision?.operation };
  const ok = textOf(proved) === textOf(shown);
  const detail = ok ? "The user, kind and payload are identical." : "The user, kind or payload in the proof differs from this page.";
  return { ...checked, ok, steps: [...checked.steps, { title: "The transaction shown above matches the proof", detail, ok }] };
}

/** Serialize a transaction with sorted keys, for comparison. */
function textOf({ id, user_id: user, kind, payload }) {
  const sort = (value) => {
    // Browsers without JSON.rawJSON round large integers when parsing, so round the proved value too.
    if (typeof value === "bigint" && !JSON.rawJSON) return Number(value);
    if (value === null || typeof value !== "object") return value;
    if (Array.isArray(value)) return value.map(sort);
    return Object.keys(value).sort().map((name) => [name, sort(value[name])]);
  };
  return writeJson([id, user, kind, sort(payload)], 0);
}

function loadClusterId() {
  try {
    return JSON.parse(localStorage.getItem(STORAGE_KEY));
  } catch {
    return null;
  }
}

function saveClusterId(id) {
  if (loadClusterId()?.id !== id) localStorage.setItem(STORAGE_KEY, JSON.stringify({ id, since: new Date().toISOString() }));
}
