// The transfers view, which lists the latest transfers, the transfers with a reference, or the results of a search.

import { html } from "./html.js";
import { addressOf, go } from "./router.js";
import { NewButtons } from "./new_buttons.js";
import { Freshness, PageLink, QueryResult, Title } from "./components.js";
import { useQuery } from "./query.js";
import { fetchFresh, findTransfers } from "./history.js";
import { findReferences } from "./search.js";
import { SearchForm, searchIn } from "./search_form.js";
import { SearchResults, TRANSFER_SEARCH } from "./transfer_search.js";
import { ACTIVITY_PATH, TransferTable } from "./transfers.js";

const PAGE_ROWS = 50;
const OUTCOMES = [["", "All"], ["accepted", "Accepted"], ["declined", "Declined"]];

export function TransfersView({ filters, access }) {
  const { reference, outcome = "" } = filters;
  const search = reference ? {} : searchIn(filters, TRANSFER_SEARCH);
  const address = addressOf("transfers", null, { outcome, ...search });
  const find = async (event) => {
    event.preventDefault();
    const text = new FormData(event.target).get("reference").trim();
    const found = text ? await findReferences(text) : [];
    go(found.length > 1 ? addressOf("search", text) : addressOf("transfers", null, { reference: found[0] ?? text }));
  };
  return html`
    <div class="heading"><${Title} kind=${reference && "Transfers with the reference"}><bdi>${reference ?? "Transfers"}</bdi><//><${NewButtons} access=${access} /></div>
    <div class="heading">
      <nav class="choices" aria-label="Outcome">${OUTCOMES.map(([value, title]) => html`
        <a href=${addressOf("transfers", null, { outcome: value, ...search })} aria-current=${!reference && value === outcome ? "true" : null}>${title}</a>`)}</nav>
      <form class="find" key=${reference} onSubmit=${find}>
        <input type="search" name="reference" aria-label="Reference" autocomplete="off" placeholder="Reference" defaultValue=${reference} /><button>Find</button></form>
    </div>
    <${SearchForm} key=${`form ${address}`} of=${TRANSFER_SEARCH} search=${search} onSearch=${(chosen) => go(addressOf("transfers", null, { outcome, ...chosen }))} />
    ${Object.keys(search).length > 0
      ? html`<${SearchResults} key=${JSON.stringify(filters)} query=${{ outcome, ...search }} />`
      : html`<${TransferPages} filters=${filters} />`}`;
}

function TransferPages({ filters }) {
  const { reference, outcome = "", after } = filters;
  const found = useQuery(`transfers ${JSON.stringify(filters)}`, () => (reference
    ? findTransfers({ reference, after, limit: PAGE_ROWS })
    : fetchFresh(ACTIVITY_PATH, { outcome, after, limit: PAGE_ROWS })));
  const nothing = (data) => {
    if (reference) return after ? "No further transfer has this reference." : "No transfer has this reference. A reference must match exactly.";
    return data.next ? "No matching transfers in these blocks. Older blocks may have some." : "No matching transfers.";
  };
  return html`
    <${QueryResult} of=${found}>${(data) => html`
      <${Freshness} data=${data} />
      ${data.transfers.length ? html`<div class="panel"><${TransferTable} rows=${data.transfers} /></div>` : html`<p class="empty">${nothing(data)}</p>`}
      <nav class="pages" aria-label="Pages">
        <${PageLink} to=${after && addressOf("transfers", null, { reference, outcome })}>${reference ? "Oldest" : "Newest"}<//>
        <${PageLink} to=${data.next && addressOf("transfers", null, { reference, outcome, after: data.next })}>${reference ? "Newer" : "Older"}<//>
      </nav>`}<//>`;
}
