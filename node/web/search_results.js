// The search results: the accounts whose name contains a text, and the transfers with that reference, id, amount or memo.

import { html } from "./html.js";
import { addressOf } from "./router.js";
import { AccountTags } from "./account_actions.js";
import { InputError, amountsIn } from "./amount_input.js";
import { AccountLink, ErrorNote, Title } from "./components.js";
import { useQuery } from "./query.js";
import { fetchFresh, findTransfers, transferPath } from "./history.js";
import { Money } from "./money.js";
import { isInScope, mayReadAll } from "./rights.js";
import { useScan } from "./scan.js";
import { INDEX, findSpellings, isBlockNumber } from "./search.js";
import { checkMetadata } from "./search_form.js";
import { ACTIVITY_PATH, TransferTable } from "./transfers.js";
import { number } from "./format.js";

const PAGE_ROWS = 50;
/** Amounts and memos have no index, so the search for them pauses at these limits. */
const FILTER_LIMITS = { rows: 10, requests: 20 };

export const SearchView = ({ subject: text, clusterState: { cluster }, access }) => html`
  <${Title} kind="Search"><bdi>${text}</bdi><//>
  <${Transfers} text=${text} />
  <${MatchingAccounts} text=${text} />
  ${amountsIn(text).map(({ amount, currency }) => html`<${FilteredTransfers} key=${amount} title=${`Amount ${amount} ${currency}`.trim()}
    query=${{ min_amount: amount, max_amount: amount, currency }} nothing="No transfer has this amount." />`)}
  <${FilteredTransfers} title="Memos" query=${{ memo: text }} nothing="No memo contains this text." />
  ${INDEX.test(text) && mayReadAll(access) && html`<section aria-label="Blocks"><div class="heading"><h2>Blocks</h2></div>
    <div class="panel"><p class="rest">${isBlockNumber(text, cluster)
      ? html`<a href=${addressOf("block", Number(text))}>Block ${number(Number(text))}</a>`
      : html`<span class="soft">No block has this number. The newest block is ${number(cluster.applied_index)}.</span>`}</p></div></section>`}
  <section class="card" aria-label="What to try"><h2>What to try</h2>
    <p>Enter the whole reference or id with its prefix, such as <code>order-${INDEX.test(text) ? text : 17}</code>. If it mixes upper and lower case, type it exactly.</p>
    <p>This page does not search dates or metadata. The search on the${" "}
      <a href=${addressOf("transfers", null, { memo: text })}>Transfers page</a> does.</p>
    ${isInScope(access, text) && html`<p><a href=${addressOf("user", text)}>Show the records of the user <bdi>${text}</bdi></a></p>`}</section>`;

/** `linkTo` returns the address of a name, if that is not the account's page. `filters` are further parameters of the list. */
export function MatchingAccounts({ text, linkTo, filters }) {
  const scan = useScan("accounts", (after) => {
    checkMetadata(filters ?? {});
    return fetchFresh("api/v1/ledger/accounts", { contains: text, ...filters, after, limit: PAGE_ROWS });
  }, { rows: PAGE_ROWS, name: JSON.stringify([text, filters]) });
  return html`
    <section aria-label="Accounts"><div class="heading"><h2>Accounts</h2></div>
      <div class="panel">${scan.rows.length > 0 && html`<table class="entries">
        <thead><tr><th scope="col">Account</th><th scope="col" class="n">Balance</th></tr></thead>
        <tbody>${scan.rows.map((row) => html`<tr key=${row.account}><td class="what">
          ${linkTo ? html`<a href=${linkTo(row.account)}><bdi>${row.account}</bdi></a>` : html`<${AccountLink} account=${row.account} />`} <${AccountTags} account=${row} /></td>
          <td class="n amount"><${Money} amount=${row.balance} currency=${row.currency} /></td></tr>`)}</tbody></table>`}
        ${scan.isBusy && html`<p class="loading" role="status">Searching…</p>`}
        ${scan.isDone && scan.rows.length === 0 && html`<p class="rest soft no-match">${filters ? "No account matches these filters." : "No account's name contains this text."}</p>`}
        ${scan.resume && !(scan.problem instanceof InputError) && scan.problem?.status !== 400 && html`
          <p class="rest"><button type="button" class="link" onClick=${scan.resume}>Show more accounts</button></p>`}</div>
      ${scan.problem && html`<${ErrorNote} problem=${scan.problem} />`}
    </section>`;
}

/** The newest transfers that match the filters of the Transfers page. */
function FilteredTransfers({ title, query, nothing }) {
  const scan = useScan("transfers", (after) => fetchFresh(ACTIVITY_PATH, { ...query, after, limit: FILTER_LIMITS.rows }), { ...FILTER_LIMITS, name: title });
  return html`
    <section aria-label=${title}><div class="heading"><h2>${title}</h2>
      ${scan.rows.length > 0 && html`<a href=${addressOf("transfers", null, query)}>Refine or download</a>`}</div>
      <div class="panel">${scan.rows.length > 0 && html`<${TransferTable} rows=${scan.rows} />`}
        ${scan.isBusy && html`<p class="loading" role="status">Searching…</p>`}
        ${scan.isDone && scan.rows.length === 0 && html`<p class="rest soft no-match">${nothing}</p>`}
        ${scan.resume && html`<p class="rest"><span class="soft">The search is incomplete. </span>
          <button type="button" class="link" onClick=${scan.resume}>Search older transfers</button></p>`}</div>
      ${scan.problem && html`<${ErrorNote} problem=${scan.problem} />`}
    </section>`;
}

function Transfers({ text }) {
  const { data, problem, retry } = useQuery(`search ${text}`, async () => {
    // A text that is too long for a reference or an id gets 400.
    const orNothing = (error) => ([400, 404].includes(error.status) ? null : Promise.reject(error));
    let longReference = null;
    const found = await findSpellings(text, async (reference) => {
      const [page, named] = await Promise.all([findTransfers({ reference, limit: PAGE_ROWS }).catch(orNothing), fetchFresh(transferPath(reference)).catch(orNothing)]);
      if (page?.next) longReference = reference;
      return [named, ...(page?.transfers ?? [])].filter(Boolean);
    });
    return { rows: [...new Map(found.map((one) => [one.id, one])).values()], longReference };
  });
  if (problem) return html`<${ErrorNote} problem=${problem} retry=${retry} />`;
  return data && html`
    <section aria-label="References and ids"><div class="heading"><h2>References and ids</h2>
      ${data.longReference && html`<a href=${addressOf("transfers", null, { reference: data.longReference })}>All transfers with this reference</a>`}</div>
      <div class="panel">${data.rows.length > 0
        ? html`<${TransferTable} rows=${data.rows} />`
        : html`<p class="rest soft no-match">No transfer has this reference or id.</p>`}</div></section>`;
}
