// Hash routing. The URL fragment holds a view, its subject and its filters, as in
// "#user/ada?kind=deposit". These links are permanent and work on every node.
// The scroll position of each history entry is saved, so that Back restores it.

const OLD_NAMES = new Map([["receipt", "transaction"]]);
const positions = new Map();
let visit = null;
let isReturn = false;
let visits = 0;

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

/** Navigate to a URL fragment as if the user had followed a link. */
export function go(address) {
  location.hash = address;
}

/** True if the user reached the current view with Back or Forward. */
export const isBack = () => isReturn;

/** True if the user has not navigated since the page was loaded. */
export const isFirstVisit = () => visits <= 1;

/** Call `show` now and whenever the URL fragment changes. */
export function followAddress(show) {
  history.scrollRestoration = "manual";
  const arrive = () => {
    visits += 1;
    if (visit !== null) positions.set(visit, scrollY);
    isReturn = positions.has(history.state?.visit);
    visit = history.state?.visit ?? `${Date.now()}-${Math.random()}`;
    if (!history.state?.visit) history.replaceState({ visit }, "");
    show();
  };
  addEventListener("hashchange", arrive);
  arrive();
}

/** Restore the scroll position after Back or Forward. Otherwise scroll to the top. */
export function restoreScroll() {
  scrollTo(0, isReturn ? positions.get(visit) : 0);
}

function encodeText(text) {
  // encodeURIComponent throws on an unpaired surrogate, which truncated pasted text can contain.
  return encodeURIComponent(String(text).replace(/\p{Surrogate}/gu, "\ufffd"));
}
