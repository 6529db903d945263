// The search box. It accepts a user, a transaction id, a block number or a block hash.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { addressOf, go } from "./router.js";
import { fetchJson } from "./api.js";

const ID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;
const HASH = /^[0-9a-f]{64}$/i;
const INDEX = /^\d{1,18}$/;
const MAX_USERS = 8;
const PAUSE_MS = 150;

/** Return the search suggestions as `{kind, text, address}`, most likely first. */
function suggestions(text, users) {
  const found = [];
  if (INDEX.test(text)) found.push({ kind: "Block", text, address: addressOf("block", Number(text)) });
  if (HASH.test(text)) found.push({ kind: "Block", text, address: addressOf("block", text.toLowerCase()) });
  if (ID.test(text)) found.push({ kind: "Transaction", text, address: addressOf("transaction", text.toLowerCase()) });
  const others = users.filter((user) => user !== text);
  const names = others.length < users.length ? [text, ...others] : [...others, text];
  return [...found, ...names.map((user) => ({ kind: "User", text: user, address: addressOf("user", user) }))];
}

export function Search() {
  const [text, setText] = useState("");
  const [users, setUsers] = useState([]);
  const [active, setActive] = useState(0);
  const [isOpen, setOpen] = useState(false);
  const form = useRef(null);
  const wanted = text.trim();
  const options = wanted ? suggestions(wanted, users) : [];
  const isShown = isOpen && options.length > 0;

  useEffect(() => {
    setUsers([]);
    if (!wanted) return undefined;
    let isCurrent = true;
    const due = setTimeout(async () => {
      const found = await findUsers(wanted);
      if (isCurrent) setUsers(found);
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
  const submit = (event) => {
    event.preventDefault();
    if (options.length > 0) choose(options[Math.min(active, options.length - 1)]);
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
      <input type="text" role="combobox" aria-label="Search" placeholder="User, transaction id, block number or hash"
        aria-expanded=${isShown} aria-controls="suggestions" aria-autocomplete="list" autocomplete="off" spellcheck="false"
        aria-activedescendant=${isShown ? `suggestion-${active}` : null}
        value=${text} onInput=${type} onKeyDown=${press} />
      <ul id="suggestions" role="listbox" aria-label="Suggestions" hidden=${!isShown}>${options.map((option, place) => html`
        <li key=${option.address} id="suggestion-${place}" role="option" aria-selected=${place === active}
          onPointerDown=${(event) => event.preventDefault()} onClick=${() => choose(option)}>
          <small>${option.kind}</small><bdi>${option.text}</bdi></li>`)}</ul>
    </form>`;
}

/** Return the first few user ids that start with `prefix`, or an empty list if the request fails. */
async function findUsers(prefix) {
  try {
    const page = await fetchJson("api/v1/ledger/users", { query: { prefix, limit: MAX_USERS } });
    return page.users.map((user) => user.user_id);
  } catch {
    return [];
  }
}
