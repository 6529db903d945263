// Hash routing. The URL fragment holds a view, its subject and its filters, as in
// "#user/ada?kind=deposit". These links are permanent and work on every node.
// Each navigation loads the view again. The scroll position and the expanded lists of each history entry are saved, so that Back restores them.

import { useState } from "./vendor/preact.js";

const OLD_NAMES = new Map([["receipt", "transaction"]]);
const PAGE_FILTER = /^after$|page$/;
const positions = new Map();
const visitStates = new Map();
let visit = null;
let visits = 0;
let round = 0;
let show = null;
let wantedScroll = null;

/** Return the URL fragment for a view. Empty filters are omitted. */
export function addressOf(view, subject = null, filters = {}) {
  const path = subject === null ? view : `${view}/${encodeText(subject)}`;
  const given = Object.entries(filters).filter(([, value]) => value !== null && value !== "" && value !== undefined);
  const query = new URLSearchParams(given).toString();
  return `#${path}${query && `?${query}`}`;
}

/** Parse a URL fragment into `{view, subject, filters}`. An empty fragment selects the overview. */
export function readAddress(hash = location.hash) {
  const [path, query = ""] = hash.slice(1).split(/\?(.*)/s);
  const [name, ...rest] = path.split("/");
  const view = OLD_NAMES.get(name) ?? (name || "overview");
  const filters = Object.fromEntries(new URLSearchParams(query));
  try {
    return { view, subject: rest.length ? decodeURIComponent(rest.join("/")) : null, filters };
  } catch {
    return { view: "unknown", subject: null, filters };
  }
}

/** Navigate to a URL fragment as if the user had followed a link. The current fragment reloads its view. */
export function go(address) {
  if (new URL(address, location.href).hash === location.hash) reloadView();
  else location.hash = address;
}

/** Discard the state of the current view, and load it again at the same scroll position. */
export function reloadView() {
  round += 1;
  wantedScroll = scrollY;
  show({ ...readAddress(), round });
}

/** Like `useState`, but Back and Forward restore the value that a history entry had under `name`. */
export function useVisitState(name, initial) {
  const [value, setValue] = useState(() => visitStates.get(`${visit} ${name}`) ?? initial);
  const save = (next) => {
    visitStates.set(`${visit} ${name}`, next);
    setValue(next);
  };
  return [value, save];
}

/** True if the user has not navigated since the page was loaded. */
export const isFirstVisit = () => visits <= 1;

/** Call `listener` with the address, now and after each navigation. Its `round` changes unless the user only turned a page. */
export function followAddress(listener) {
  show = listener;
  history.scrollRestoration = "manual";
  addEventListener("hashchange", arrive);
  addEventListener("click", ({ target, defaultPrevented, ctrlKey, metaKey, shiftKey }) => {
    const isFollowed = !defaultPrevented && !ctrlKey && !metaKey && !shiftKey;
    if (isFollowed && target.closest("a[href^='#']")?.hash === location.hash) reloadView();
  });
  // A view grows as its data arrives, so the position is restored until the user takes over.
  new ResizeObserver(restoreScroll).observe(document.querySelector("#page"));
  for (const type of ["wheel", "pointerdown", "keydown"]) addEventListener(type, stopRestoring, { capture: true, passive: true });
  arrive();
}

/** Restore the scroll position after Back, Forward or a reload of the view. A new visit starts at the top. */
export function restoreScroll() {
  if (wantedScroll !== null) scrollTo(0, wantedScroll);
  if (wantedScroll === 0) stopRestoring();
}

function stopRestoring() {
  wantedScroll = null;
}

function arrive() {
  visits += 1;
  if (visit !== null) positions.set(visit, scrollY);
  wantedScroll = positions.get(history.state?.visit) ?? 0;
  visit = history.state?.visit ?? `${Date.now()}-${Math.random()}`;
  if (!history.state?.visit) history.replaceState({ visit }, "");
  const address = readAddress();
  if (!Object.keys(address.filters).some((name) => PAGE_FILTER.test(name))) round += 1;
  show({ ...address, round });
}

function encodeText(text) {
  // encodeURIComponent throws on an unpaired surrogate, which truncated pasted text can contain.
  return encodeURIComponent(String(text).replace(/\p{Surrogate}/gu, "\ufffd"));
}
