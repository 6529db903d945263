// Downloads the signed head of the chain, and verifies the chain against a previously saved head.

import { useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { fetchJson, fetchText } from "./api.js";
import { historyPath } from "./history.js";
import { ErrorNote, saveFile, useAction } from "./components.js";
import { Steps } from "./steps.js";

const MAX_BYTES = 1 << 16;
const CLUSTER_ID = /^bitnexus-ledger\/([0-9a-f]{64})$/;

/** A verification reads the cluster's own records, so `mayVerify` is false for a scoped token. */
export function HeadCheck({ mayVerify = false }) {
  const [result, setResult] = useState(null);
  const [isOver, setOver] = useState(false);
  const [save, , saveProblem] = useAction(async () => {
    const note = await fetchText("api/v1/ledger/head");
    saveFile(`head-${sizeOf(note)}.txt`, note, "text/plain;charset=utf-8");
  });
  const [check, isBusy, problem] = useAction(async (file) => {
    setResult(null);
    if (file) setResult(await checkSaved(await file.slice(0, MAX_BYTES).text()));
  });
  const drop = (event) => {
    event.preventDefault();
    setOver(false);
    check(event.dataTransfer.files[0]);
  };
  const choose = (event) => {
    const [file] = event.target.files;
    event.target.value = ""; // so that the same file can be chosen again
    check(file);
  };
  const hover = (event) => {
    event.preventDefault();
    setOver(event.type === "dragover");
  };
  return html`
    <section class="card head" aria-labelledby="head-title"><h2 id="head-title">Signed head</h2>
      <p>A signed head is a node's signature over all blocks so far. Store it outside the cluster, and use it later to
        verify that those blocks have not been rewritten.</p>
      <p class="take-away"><button type="button" class="main" onClick=${save}>Download signed head</button></p>
      ${mayVerify && html`<label class="drop ${isOver ? "over" : ""}" onDragOver=${hover} onDragLeave=${hover} onDrop=${drop}>
        <b>Verify a saved head</b><span>Drop the file here or click to choose it</span>
        <input type="file" disabled=${isBusy} onChange=${choose} />
      </label>`}
      ${result && html`<${Steps} key=${result} result=${result} good="Verified: no block in the saved head has changed."
        bad="The saved head does not match the current chain. Try another node and contact the cluster operator." />`}
      ${(problem ?? saveProblem) && html`<${ErrorNote} problem=${problem ?? saveProblem} />`}
    </section>`;
}

const sizeOf = (note) => Number(note.split("\n")[1]);

/** Verify this node's chain against a saved head, trusting only the cluster id in that head. */
async function checkSaved(saved) {
  const clusterId = CLUSTER_ID.exec(saved.split(/\r?\n/, 1)[0])?.[1];
  if (!clusterId || !(sizeOf(saved) > 0)) throw new Error("This file is not a signed head");
  if (!globalThis.crypto?.subtle) {
    throw new Error("The browser disables cryptography on plain HTTP pages. Run `bitnexus head verify FILE` instead");
  }
  const { checkHead } = await import("./proof.js");
  const beginning = await fetchJson(historyPath("cluster"), { query: { order: "asc", limit: 1, consistency: "local" } });
  const proof = await fetchText(`api/v1/ledger/proofs/${beginning.transactions[0].id}`, { query: { consistency: "local" } });
  const { size } = JSON.parse(proof);
  const isShorter = size < sizeOf(saved);
  const query = { from: sizeOf(saved), to: size };
  const consistency = isShorter ? null : await fetchText("api/v1/ledger/consistency", { query });
  // A head that was copied from a statement can lack its final newline.
  return checkHead(saved.replace(/\n?$/, "\n"), { proof, consistency }, clusterId);
}
