// The accounts view: a tree that groups accounts by their ":"-separated names, or the accounts that match a name, a balance or metadata.

import { useEffect, useLayoutEffect, useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { addressOf, go } from "./router.js";
import { readAmount } from "./amount_input.js";
import { Freshness, LoadedAt, QueryError, Title } from "./components.js";
import { NewButtons } from "./new_buttons.js";
import { SearchForm, searchIn } from "./search_form.js";
import { MatchingAccounts } from "./search_results.js";
import { AccountTree, BALANCE_COLUMNS, Progress, useTree } from "./tree.js";
import { number } from "./format.js";

const PAUSE_MS = 250;
/** The highest negative amount of any currency, because bounds are inclusive. */
const BELOW_ZERO = "-0.000000000000000001";
const ACCOUNT_SEARCH = {
  title: "Search accounts",
  summary: "Search by balance or metadata",
  exampleKey: "tier",
  // The decimal keypad of a phone has no minus sign, so these inputs do not request it.
  fields: [
    ["min_balance", "Minimum balance", { type: "text" }, (text) => readAmount(text, undefined, "the minimum balance")],
    ["max_balance", "Maximum balance", { type: "text" }, (text) => readAmount(text, undefined, "the maximum balance")],
  ],
};

export function AccountsView({ filters, clusterState, access }) {
  const [text, setText] = useState(filters.search ?? "");
  const [wanted, setWanted] = useState(text.trim());
  useLayoutEffect(() => setText(filters.search ?? ""), [filters]);
  useEffect(() => {
    const due = setTimeout(() => setWanted(text.trim()), PAUSE_MS);
    return () => clearTimeout(due);
  }, [text]);
  const search = searchIn(filters, ACCOUNT_SEARCH);
  const balance = filters.balance === "negative" && !search.max_balance ? "negative" : "";
  const address = (chosen) => addressOf("accounts", null, { search: text, ...chosen });
  const type = ({ target: { value } }) => {
    setText(value);
    history.replaceState(history.state, "", address({ search: value, balance, ...search }));
  };
  return html`
    <div class="heading"><${Title}>Accounts<//><${NewButtons} access=${access} /></div>
    <div class="heading">
      <input type="search" class="filter" aria-label="Filter accounts" placeholder="Filter by name" value=${text} onInput=${type} />
      <nav class="choices" aria-label="Balance">${[["", "All"], ["negative", "Negative balance"]].map(([value, title]) => html`
        <a href=${address({ ...search, min_balance: "", max_balance: "", balance: value })} aria-current=${value === balance ? "true" : null}>${title}</a>`)}</nav>
    </div>
    <${SearchForm} key=${JSON.stringify(search)} of=${ACCOUNT_SEARCH} search=${search}
      onSearch=${(chosen) => go(address({ ...chosen, balance: chosen.min_balance === "" && chosen.max_balance === "" ? balance : "" }))} />
    <${Results} key=${JSON.stringify([wanted, balance, search])} name=${wanted} filters=${balance ? { ...search, max_balance: BELOW_ZERO } : search}
      version=${clusterState.cluster?.applied_index} />`;
}

/** A name with a final ":" selects a group. */
function Results({ name, filters, version }) {
  const isGroup = !name || name.endsWith(":");
  if (Object.keys(filters).length > 0) return html`<${LoadedAt} /><${MatchingAccounts} filters=${{ ...filters, [isGroup ? "prefix" : "contains"]: name }} />`;
  return isGroup ? html`<${Group} prefix=${name} version=${version} />` : html`<${LoadedAt} /><${MatchingAccounts} text=${name} />`;
}

function Group({ prefix, version }) {
  const found = useTree({ prefix }, version);
  const { data, problem, progress } = found;
  if (!data) return problem ? html`<${QueryError} of=${found} />` : html`<${Progress} of=${progress} />`;
  if (data.rows.length === 0) return prefix ? html`<${MatchingAccounts} text=${prefix} />` : html`<p class="empty">There are no accounts yet.</p>`;
  return html`<${QueryError} of=${found} /><p class="loaded soft">As of block ${number(data.read_index)}</p><${Freshness} data=${data} /><div class="panel"><${AccountTree} root=${data} columns=${BALANCE_COLUMNS} /></div>`;
}
