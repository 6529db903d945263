// The search box. It accepts any part of an account's name, a reference, an amount, a memo, a user, an id or a block.

import { useEffect, useRef, useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { addressOf, go } from "./router.js";
import { mayOpen } from "./rights.js";
import { fetchFresh, findTransfers } from "./history.js";

const ID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;
const HASH = /^[0-9a-f]{64}$/i;
export const INDEX = /^\d{1,18}$/;
const MAX_NAMES = 8;
const NO_MATCHES = { text: "", accounts: [], users: [], references: [], id: null, isWhole: false };
const SEPARATORS = ["-", "_", " ", ""];
const PAUSE_MS = 150;

export const isBlockNumber = (text, cluster) => INDEX.test(text) && Number(text) <= (cluster?.applied_index ?? Infinity);

/** Return the results of `find(text)`, or else those of the other usual spellings. The node looks up references and ids only exactly. */
export async function findSpellings(text, find) {
  const exact = await find(text);
  if (exact.length > 0) return exact;
  const words = text.match(/[\p{L}\p{M}]+|\p{N}+/gu) ?? [];
  // The separator of an amount is significant.
  const joined = /\p{L}/u.test(text) ? SEPARATORS.map((separator) => words.join(separator)) : [];
  const others = new Set([text, ...joined].flatMap((one) => [one.toUpperCase(), one.toLowerCase()]));
  others.delete(text);
  return (await Promise.all([...others].map(find))).flat();
}

/** Return the spellings of `text` that are references. A failed request finds nothing. */
export const findReferences = (text) => findSpellings(text, (reference) => findTransfers({ reference, follow_ups: "inheriting", limit: 1 }).then((page) => page.transfers.map(() => reference), () => []));

/** Return the search suggestions as `{kind, text, address}`, most likely first. */
function suggestions(text, { accounts, users, references, id, isWhole }, cluster) {
  const option = (kind, name, address = addressOf(kind.toLowerCase(), name)) => ({ kind, text: name, address });
  const referenced = references.map((reference) => option("Reference", reference, addressOf("transfers", null, { reference })));
  const names = [...accounts.map((name) => option("Account", name)), ...users.map((name) => option("User", name))];
  const others = [...referenced, ...names].filter((name) => name.text !== text);
  const isOnlyMatch = isWhole && others.length === 1 && !INDEX.test(text);
  const found = [
    ID.test(text) && option("Id", text, addressOf("transaction", text.toLowerCase())),
    HASH.test(text) && option("Block", text.toLowerCase()),
    ...names.filter((name) => name.text === text),
    id && option("Id", text, addressOf("transaction", id)),
    ...referenced.filter((one) => one.text === text),
    // Enter opens the only match. It must not guess among several, or after a search that has not seen all names.
    isOnlyMatch && others[0],
    option("Search", text),
    // A number can also be an order or an amount, and in an old ledger most numbers are blocks.
    isBlockNumber(text, cluster) && option("Block", text, addressOf("block", Number(text))),
    ...(isOnlyMatch ? [] : others),
  ];
  return found.filter((option) => option && mayOpen(option.address));
}

export function Search({ cluster }) {
  const [text, setText] = useState("");
  const [matches, setMatches] = useState(NO_MATCHES);
  const [active, setActive] = useState(0);
  const [isOpen, setOpen] = useState(false);
  const form = useRef(null);
  const wanted = text.trim();
  const options = wanted ? suggestions(wanted, matches, cluster) : [];
  const isShown = isOpen && options.length > 0;

  useEffect(() => {
    setMatches(NO_MATCHES);
    if (!wanted) return undefined;
    let isCurrent = true;
    const due = setTimeout(async () => {
      const found = await findMatches(wanted);
      if (isCurrent) setMatches(found);
    }, PAUSE_MS);
    return () => {
      isCurrent = false;
      clearTimeout(due);
    };
  }, [wanted]);

  const choose = (option) => {
    setOpen(false);
    setText("");
    go(option.address);
  };
  const submit = async (event) => {
    event.preventDefault();
    if (!wanted) return;
    // After a paste, Enter usually precedes the matches, which determine the best suggestion.
    const best = matches.text === wanted || active > 0 ? options : suggestions(wanted, await findMatches(wanted), cluster);
    choose(best[Math.min(active, best.length - 1)]);
  };
  const press = (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (event.key === "Escape") setOpen(false);
    if (!step || options.length === 0) return;
    event.preventDefault();
    setOpen(true);
    setActive((active + step + options.length) % options.length);
  };
  const type = (event) => {
    setText(event.target.value);
    setActive(0);
    setOpen(true);
  };
  const leave = (event) => {
    if (!form.current.contains(event.relatedTarget)) setOpen(false);
  };

  return html`
    <form class="search" role="search" ref=${form} onSubmit=${submit} onFocusOut=${leave}>
      <svg viewBox="0 0 16 16" aria-hidden="true"><circle cx="7" cy="7" r="4.5" /><path d="M10.5 10.5L14 14" /></svg>
      <input type="text" role="combobox" aria-label="Search" placeholder="Account, reference, amount, memo or id"
        aria-expanded=${isShown} aria-controls="suggestions" aria-autocomplete="list" autocomplete="off" spellcheck="false"
        aria-activedescendant=${isShown ? `suggestion-${active}` : null}
        value=${text} onInput=${type} onKeyDown=${press} />
      <ul id="suggestions" role="listbox" aria-label="Suggestions" hidden=${!isShown}>${options.map((option, place) => html`
        <li key=${option.address} id="suggestion-${place}" role="option" aria-selected=${place === active}
          onPointerDown=${(event) => event.preventDefault()} onClick=${() => choose(option)}>
          <small>${option.kind}</small><bdi>${option.text}</bdi></li>`)}</ul>
    </form>`;
}

/**
 * Return the first accounts, users and references that match `text`, and its UUID if it is a text id.
 *
 * A failed request finds nothing. One search for a part of a name covers only the first names, so a search by prefix complements it.
 */
async function findMatches(text) {
  const list = (name, query) => fetchFresh(`api/v1/ledger/${name}`, { ...query, limit: MAX_NAMES }).catch(() => ({ [name]: [] }));
  const [starting, containing, { users }, references, id] = await Promise.all([
    list("accounts", { prefix: text }), list("accounts", { contains: text }), list("users", { prefix: text }),
    findReferences(text),
    ID.test(text) ? null : fetchFresh(`api/v1/ledger/receipts/${encodeURIComponent(text)}`).then((found) => found.receipt?.id, (error) => error.body?.id),
  ]);
  const accounts = [...new Set([...starting.accounts, ...containing.accounts].map((one) => one.account))].slice(0, MAX_NAMES);
  return { text, accounts, users: users.map((one) => one.user_id), references, id, isWhole: containing.next === null };
}
