// The page header (ledger name, search, navigation, health, signed-in client) and footer.

import { html } from "./html.js";
import { addressOf } from "./router.js";
import { verdictOf } from "./cluster.js";
import { Code, StatusIcon, Logo } from "./components.js";
import { mayOpen, mayRead } from "./rights.js";
import { Search } from "./search.js";

const TABS = [
  ["overview", "Overview"], ["accounts", "Accounts"], ["transfers", "Transfers"], ["month-end", "Month end"],
  ["chain", "Chain"], ["health", "Health"], ["record", "Record"],
];
const HOME = new Map([
  ["block", "chain"], ["account", "accounts"], ["account-statement", "accounts"], ["open-account", "accounts"],
  ["transfer", "transfers"], ["new-transfer", "transfers"],
]);

export function Header({ clusterState, access, view, onSignOut }) {
  const { cluster } = clusterState;
  const verdict = verdictOf(clusterState);
  const tabs = TABS.filter(([name]) => mayOpen(addressOf(name)));
  return html`
    <header class="top"><div class="inside">
      <a class="ledger" href="#overview">
        <${Logo} />
        <span><b>${cluster?.name ?? "Ledger"}</b>${cluster && html`<small>served by ${cluster.node}</small>`}</span>
      </a>
      ${mayRead(access) && html`<${Search} cluster=${cluster} />`}
      <nav aria-label="Views">${tabs.map(([name, title]) => html`
        <a key=${name} href=${addressOf(name)} aria-current=${(HOME.get(view) ?? view) === name ? "page" : null}>${title}</a>`)}</nav>
      <p class="verdict-line ${verdict.tone}" role="status" hidden=${view === "health"}><${StatusIcon} tone=${verdict.tone} /><a href="#health">${verdict.text}</a></p>
      ${access.guarded && html`<div class="who">
        <p><b>${access.name}</b> <span>rights: ${access.may.join(", ")}</span></p>
        <button type="button" onClick=${onSignOut}>Sign out</button>
      </div>`}
    </div></header>`;
}

export function Footer({ clusterState: { cluster }, access }) {
  if (cluster === null) return null;
  return html`
    <footer><div class="inside">
      <p class="phone-only">${cluster.name}, served by ${cluster.node}.${access.guarded && ` Signed in as ${access.name} (${access.may.join(", ")}).`}</p>
      <p>Cluster id <${Code} text=${cluster.cluster_id} what="the cluster id" isWhole /></p>
      <p>${!access.guarded && "Authentication is disabled on this node. "}${access.users.length > 0 && `Your token is scoped to these accounts and users: ${access.users.join(", ")}. `}${cluster.version && `Version ${cluster.version}`}</p>
    </div></footer>`;
}
