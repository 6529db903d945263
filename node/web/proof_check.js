// Verifies a proof in the browser and compares it with the page. The user supplies the cluster id from an
// independent source, because a malicious node could report a false one.

import { useEffect, useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { Copy, StatusIcon, ErrorNote, saveFile, useAction } from "./components.js";
import { Steps } from "./steps.js";
import { moment } from "./format.js";

const STORAGE_KEY = "bitnexus-ledger-id";
/** A page shows the outcome itself, so its proof need not be the proof of a payment. */
const ANY_OUTCOME = ["declined", "held", "voided", "expired", "empty", "undisclosed"];
const UNTRUSTED_ID = "This node supplied the cluster id. To verify the proof independently, enter the id from another source.";
const CLUSTER_ID = /^[0-9a-f]{64}$/;

/**
 * A card that verifies the proof of a `noun`, such as "balance".
 *
 * `read` takes extra query parameters, and resolves like `fetchFreshText`. The displayed data came from a separate request, so `compare` receives the
 * verified proof and returns `{ok, detail, summary}`. With `startsAtOnce`, a saved cluster id is used without a click.
 * `describe` takes the text of a proof, and resolves to a sentence about the balance that it discloses.
 * `outcome` is the outcome on the page, which the offline command must allow unless it is a payment.
 * `children` are controls that select another proof, and `variant` is their value.
 */
export function ProofCheck({ noun, file, read, compare, describe, outcome, cluster, startsAtOnce = false, variant, children }) {
  const known = loadClusterId();
  const [clusterId, setClusterId] = useState(known?.id ?? "");
  const [isEntered, setEntered] = useState(known?.isEntered ?? false);
  const [latest, setResult] = useState(null);
  const [saved, setSaved] = useState(null);
  const [needsMajority, setNeedsMajority] = useState(known?.needsMajority ?? false);
  const [accepted, setAccepted] = useState(known?.accepted ?? "");
  const recoveries = accepted.match(/[^\s,]+/g) ?? [];
  const policy = needsMajority ? { accepted_recoveries: recoveries } : null;
  const inputs = JSON.stringify([variant, clusterId, isEntered, policy]);
  const result = latest?.inputs === inputs ? latest : null;
  const chooseId = (id, isOwn) => {
    setClusterId(id);
    setEntered(isOwn);
  };
  const fetchProof = () => read(policy ? { quorum: "majority" } : {});
  const flags = policy ? ["--majority", ...recoveries.filter((one) => CLUSTER_ID.test(one)).map((one) => `--accept-recovery ${one}`)] : [];
  const canCheck = Boolean(globalThis.crypto?.subtle);
  const wanted = clusterId.trim().toLowerCase();
  const allowed = ANY_OUTCOME.includes(outcome) ? [`--allow ${outcome}`] : [];
  const command = [`bitnexus proof verify ${file} --cluster-id ${CLUSTER_ID.test(wanted) ? wanted : "CLUSTER-ID"}`, ...allowed, ...flags].join(" ");

  const [check, isBusy, problem] = useAction(async () => {
    if (!CLUSTER_ID.test(wanted)) throw new Error("The cluster id must be 64 hexadecimal characters");
    setResult(null);
    const [{ checkFile }, { text, isStale }] = await Promise.all([import("./account_proof.js"), fetchProof()]);
    const checked = await checkFile(text, wanted, { allow: ANY_OUTCOME, policy });
    if (!checked.ok) return setResult({ ...checked, inputs });
    saveTrust(wanted, { needsMajority, accepted, isEntered });
    const { ok, detail, summary } = compare(checked);
    const warnings = [...Object.values(checked.warnings ?? {}), ...(isEntered ? [] : [UNTRUSTED_ID])];
    return setResult({ inputs, disclosure: await describe?.(text), ok, summary, warnings, isStale, recoveries: checked.head.recoveries, steps: [...checked.steps, { title: `The ${noun} on this page matches the proof`, detail, ok }] });
  });
  useEffect(() => {
    if (startsAtOnce && known && canCheck) check();
  }, []);
  const [save, , saveProblem] = useAction(async () => {
    const { text } = await fetchProof();
    setSaved({ variant, disclosure: await describe?.(text) });
    saveFile(file, text, "application/json");
  });
  const submit = (event) => {
    event.preventDefault();
    check();
  };

  return html`
    <section class="card proof" aria-labelledby="proof-title"><h2 id="proof-title">Proof</h2>
      <p>A proof uses hashes and signatures to show that this ${noun} is in the ledger and has not been modified.
        It is verified against the cluster id. Get that id from a source other than this node, such as a contract or a colleague.</p>
      ${children}
      ${canCheck ? html`
        <form class="check" onSubmit=${submit}>
          <label for="cluster-id">Cluster id</label>
          <input id="cluster-id" type="text" class="code" value=${clusterId} autocomplete="off" spellcheck="false"
            onInput=${(event) => chooseId(event.target.value, true)} />
          <button class="main" disabled=${isBusy}>${isBusy ? "Verifying…" : "Verify proof"}</button>
          <p class="soft">${known ? `Saved in this browser on ${moment(known.since)}.` : html`
            No cluster id yet? <button type="button" class="link" disabled=${!cluster} onClick=${() => chooseId(cluster.cluster_id, false)}>Use the id reported by this node</button>
            ${" "}and confirm it later. This browser will remember it.`}</p>
          <label><input type="checkbox" checked=${needsMajority} onChange=${(event) => setNeedsMajority(event.target.checked)} />
            ${" "}Require a majority of the voters</label>
          ${needsMajority && html`<label for="recoveries">Accepted recoveries (block hashes, if any)</label>
            <input id="recoveries" type="text" class="code" value=${accepted} autocomplete="off" spellcheck="false"
              onInput=${(event) => setAccepted(event.target.value)} />`}
        </form>` : html`
        <p class="note warn"><${StatusIcon} tone="warn" /><span>The browser disables cryptography on pages served over plain HTTP from another host.
          Download the proof and verify it with the command below or with the offline checker.</span></p>`}
      ${problem && html`<${ErrorNote} problem=${problem} />`}
      ${result && html`<${Steps} key=${result} result=${result}
        good="${isEntered ? "The proof is valid" : "According to this node"}: ${result.summary}."
        bad="The proof is invalid. Do not rely on this ${noun} until you have verified it on another node." />`}
      ${result?.disclosure && html`<p>${result.disclosure}</p>`}
      ${result?.recoveries?.map(({ index, member }) => html`<p class="note warn" key=${index}><${StatusIcon} tone="warn" /><span>Block ${index} is a forced
        recovery, which left only ${member}. Transactions that were acknowledged before that block may be missing.</span></p>`)}
      ${result?.isStale && html`<p class="soft">No majority of the nodes is reachable, so this node made the proof from its own blocks. Newer blocks may exist.</p>`}
      <details class="fold" open=${!canCheck}><summary>Verify offline</summary>
        <p>A malicious node could also tamper with this page. Download the proof and verify it on the command line or with the
          checker, a standalone HTML file that you open from your own disk.</p>
        <p class="take-away"><button type="button" onClick=${save}>Download proof</button>
          <a class="button" href="checker.html" download="bitnexus-checker.html">Download checker</a></p>
        ${saved?.disclosure && saved.variant === variant && html`<p role="status"><b>${saved.disclosure}</b></p>`}
        ${saveProblem && html`<${ErrorNote} problem=${saveProblem} />`}
        <div class="source"><${Copy} text=${command} what="the command" /><pre tabindex="0">${command}</pre></div>
      </details>
    </section>`;
}

function loadClusterId() {
  try {
    return JSON.parse(localStorage.getItem(STORAGE_KEY));
  } catch {
    return null;
  }
}

function saveTrust(id, options) {
  const known = loadClusterId();
  const since = known?.id === id ? known.since : new Date().toISOString();
  localStorage.setItem(STORAGE_KEY, JSON.stringify({ id, since, ...options }));
}
