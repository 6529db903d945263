// The statement of an account, with its print layout, its CSV file and its proof. The node selects the rows.

import { useRef, useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { addressOf, go } from "./router.js";
import { Day, ErrorNote, QueryResult, Timestamp, Title, saveFile, useAction } from "./components.js";
import { useQuery } from "./query.js";
import { statementCsv } from "./csv.js";
import { accountPath, fetchFresh, requireBlock } from "./history.js";
import { Money, SignNote, negate, signOf, sumOf } from "./money.js";
import { StatementProof } from "./page_proofs.js";
import { BlockField, PeriodForm, PinNote, blockProblem, periodProblem, recentPeriods } from "./period.js";
import { MAX_PRINTED_ROWS, Sheet, withHead } from "./statement.js";
import { Forced, Names, Status, kindText, transferAddress } from "./transfers.js";
import { fileName, number } from "./format.js";

const PAGE_ROWS = 1000;
/** The first request by booking date scans the whole account. */
const TIMEOUT_MS = 120_000;

export function AccountStatementView({ subject: name, filters: { from, to, by = "date", tz = "UTC", block }, clusterState }) {
  const period = { from, to, by, tz, block };
  const problem = periodProblem(period) ?? blockProblem(block);
  const address = (chosen) => addressOf("account-statement", name, chosen);
  return html`
    <div class="heading screen-only"><a href=${addressOf("account", name)}>Back to the account</a>
      ${!problem && html`<nav class="choices" aria-label="Recent periods">${recentPeriods(tz).map(([title, days]) => html`
        <a href=${address({ ...period, ...days })} aria-current=${days.from === from && days.to === to ? "true" : null}>${title}</a>`)}</nav>`}</div>
    <${PeriodForm} period=${period} onChoose=${(chosen) => go(address(chosen))}><${BlockField} block=${block} /><//>
    ${problem ? html`<${ErrorNote} problem=${problem} />` : html`<${Statement} key=${address(period)} name=${name} period=${period} cluster=${clusterState.cluster} />`}`;
}

/** Read the pages that follow `start` until there are `limit` rows. All pages describe the same block. */
async function readRows(name, { from, to, by, tz, block }, start, limit, onProgress = () => {}) {
  const rows = [...(start?.rows ?? [])];
  let page = start;
  while (!page || (page.next !== null && rows.length < limit)) {
    page = await fetchFresh(`${accountPath(name)}/statement`, { from, to, by, time_zone: tz, at_index: block, limit: PAGE_ROWS, after: page?.next }, TIMEOUT_MS);
    rows.push(...page.rows);
    onProgress(rows.length);
  }
  return { ...start, ...page, rows };
}

function Statement({ name, period, cluster }) {
  const first = useQuery(`account statement ${name} ${JSON.stringify(period)}`, async () => {
    await requireBlock(period.block);
    return withHead(await readRows(name, period, null, 1));
  });
  const [longer, setLonger] = useState(null);
  const [progress, setProgress] = useState(0);
  const [isVerifying, setVerifying] = useState(false);
  const [verified, setVerified] = useState(null);
  const data = longer ?? first.data;
  const [extend, isExtending, extendProblem] = useAction(async () => setLonger(await readRows(name, period, data, MAX_PRINTED_ROWS)));
  const [save, isSaving, saveProblem] = useAction(async () => {
    const statement = await readRows(name, period, data, Infinity, setProgress);
    saveFile(`statement-${fileName(name)}.csv`, statementCsv(statement, period), "text/csv;charset=utf-8");
  });
  const problem = extendProblem ?? saveProblem;
  if (!data) return html`<${Title} kind="Statement"><bdi>${name}</bdi><//><${QueryResult} of=${first} />`;
  return html`
    <p class="take-away"><button type="button" class="main" onClick=${() => print()}>Print</button>
      <button type="button" disabled=${isSaving} onClick=${save}>${isSaving ? `${number(progress)} rows…` : "Download CSV"}</button>
      <button type="button" aria-expanded=${isVerifying} onClick=${() => setVerifying(!isVerifying)}>Verify statement</button>
      ${!period.block && html`<a class="button" href=${addressOf("account-statement", name, { ...period, block: data.read_index })}>Permanent link</a>`}</p>
    <${PinNote} block=${period.block} newest=${addressOf("account-statement", name, { ...period, block: null })} />
    ${problem && html`<${ErrorNote} problem=${problem} />`}
    ${isVerifying && period.by === "date" && html`<p class="soft screen-only">The proof contains the transfers of this period and the account's recorded
      balance. Anyone who receives the file can read them.</p>`}
    ${isVerifying && data.next && html`<p class="soft screen-only">The proof covers the whole period. Verifying 100,000 entries can take two minutes.</p>`}
    ${isVerifying && html`<${StatementProof} key=${data} statement=${data} period=${period} cluster=${cluster} onVerified=${(unproved) => setVerified({ data, unproved })} />`}
    <${Sheet} name=${name} period=${period} data=${data} cluster=${cluster}>
      ${data.next && html`<p class="note warn"><span>This page has only the first ${number(data.rows.length)} rows. The CSV file has all rows.
        ${data.rows.length < MAX_PRINTED_ROWS && html` <button type="button" class="link screen-only" disabled=${isExtending} onClick=${extend}>Show up to ${number(MAX_PRINTED_ROWS)} rows</button>`}</span></p>`}
      <${Body} data=${data} zone=${period.tz} unproved=${isVerifying && verified?.data === data ? verified.unproved : null} />
    <//>`;
}

/** The summary and the rows. They are rendered once, because the page renders again after each poll. */
function Body({ data, zone, unproved }) {
  const rendered = useRef({});
  if (rendered.current.data !== data || rendered.current.unproved !== unproved) {
    rendered.current = { data, unproved, content: html`<${Summary} data=${data} /><${Rows} data=${data} zone=${zone} unproved=${unproved} />` };
  }
  return rendered.current.content;
}

function Summary({ data: { rows, next, currency, ...data } }) {
  const sum = (sign) => sumOf([data.opening_balance, negate(data.opening_balance), ...rows.map(({ amount }) => amount).filter((amount) => signOf(amount) === sign)]);
  const figures = [
    ["Opening balance", data.opening_balance], !next && ["Debits", sum(-1)], !next && ["Credits", sum(1)],
    ["Closing balance", data.closing_balance], signOf(data.closing_held) > 0 && ["Of which on hold", data.closing_held],
  ];
  return html`<dl class="balances">${figures.filter(Boolean).map(([title, amount]) => html`
    <div><dt>${title}</dt><dd><${Money} amount=${amount} currency=${currency} /></dd></div>`)}</dl>
    ${signOf(data.closing_balance) < 0 && html`<${SignNote} />`}`;
}

/** `unproved` lists for each row the fields that a verified proof does not bind. */
function Rows({ data, zone, unproved }) {
  const mark = (place, ...names) => (names.some((name) => unproved?.[place]?.includes(name)) ? "unproved" : "");
  const total = (title, amount) => html`<tr class="carried"><td colspan="5" class="what">${title}</td><td class="n amount"><${Money} amount=${amount} /></td></tr>`;
  return html`
    <table class="entries">
      <thead><tr><th scope="col">${data.by === "date" ? "Date" : "Recorded"}</th><th scope="col">Memo</th><th scope="col">Counterparty</th><th scope="col">Reference</th>
        <th scope="col" class="n">Amount</th><th scope="col" class="n">Balance</th></tr></thead>
      <tbody>${total("Opening balance", data.opening_balance)}
        ${data.rows.map((row, place) => html`<tr>
          <td class="date">${data.by === "date" ? html`<${Day} date=${row.date} />` : html`<${Timestamp} at=${row.timestamp} zone=${zone} />`}</td>
          <td class="what ${mark(place, "kind", "memo")}"><a href=${transferAddress(row.transfer)} dir="auto">${row.memo || kindText(row.kind)}</a> <${Marks} row=${row} /><${Forced} of=${row} /></td>
          <td class="party ${mark(place, "counterparties")}"><${Names} names=${row.counterparties} /></td>
          <td class="reference ${mark(place, "reference")}"><bdi>${row.reference}</bdi></td>
          <td class="n amount"><${Change} row=${row} heldBefore=${data.rows[place - 1]?.held ?? data.opening_held} /></td>
          <td class="n running"><${Money} amount=${row.balance} /></td></tr>`)}
        ${data.next ? total("Balance carried forward", data.rows.at(-1).balance) : total("Closing balance", data.closing_balance)}</tbody>
    </table>`;
}

const Marks = ({ row: { kind, status, memo } }) => html`
  ${memo && kind !== "transfer" && (status !== "held" || kind === "increase") && html`<span class="tag">${kindText(kind)}</span> `}
  ${status !== "posted" && !["void", "expire", "increase"].includes(kind) && html`<${Status} status=${status} />`}`;

/** A row's amount. A hold changes only the held amount, which is shown instead. A release that is booked before its hold changes neither. */
function Change({ row, heldBefore }) {
  if (signOf(row.amount) !== 0) return html`<${Money} amount=${row.amount} isChange />`;
  const change = sumOf([row.held, negate(heldBefore)]);
  if (signOf(change) === 0) return null;
  const isHeld = signOf(change) > 0;
  return html`<small><${Money} amount=${isHeld ? change : negate(change)} /> ${isHeld ? "held" : "released"}</small>`;
}
