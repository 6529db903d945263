// Components and hooks shared by several views.

import { useEffect, useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { addressOf, isFirstVisit, reloadView } from "./router.js";
import { mayOpen } from "./rights.js";
import { label, moment, number, shortDay, utc } from "./format.js";

const SHORT_HASH = 12;
const COPIED_MS = 1500;
const MARKS = { good: "M4.5 8.5l2.5 2.5 4.5-5.5", warn: "M8 4.5v4.2M8 11.4v.1", bad: "M5.5 5.5l5 5M10.5 5.5l-5 5", idle: "M5 8h6" };

/** A status icon. Its shape conveys the status as well as its colour. */
export const StatusIcon = ({ tone }) => html`
  <svg class="mark ${tone}" viewBox="0 0 16 16" aria-hidden="true">
    <circle cx="8" cy="8" r="8" /><path d=${MARKS[tone]} />
  </svg>`;

/** A message with a status icon. */
export const Note = ({ tone, role, children }) => html`<div class="note ${tone}" role=${role}><${StatusIcon} tone=${tone} /><div>${children}</div></div>`;

/** The logo: two linked blocks. */
export const Logo = () => html`
  <svg class="seal" viewBox="0 0 32 32" aria-hidden="true">
    <rect x="2" y="10" width="12" height="12" rx="3" /><rect x="18" y="10" width="12" height="12" rx="3" /><path d="M11 16h10" />
  </svg>`;

/** A timestamp in `zone`, by default the browser's time zone, with UTC in its tooltip. */
export const Timestamp = ({ at, show = moment, zone }) => html`<time datetime=${at} title=${utc(at)}>${show(at, zone)}</time>`;

/** A calendar date, such as a booking date. It is the same in every time zone. */
export const Day = ({ date }) => html`<time datetime=${date}>${shortDay(date)}</time>`;

/** A link to a view, or only its text if the token may not open that view. */
export const Link = ({ to, children, ...attributes }) => (mayOpen(to) ? html`<a href=${to} ...${attributes}>${children}</a>` : html`<span ...${attributes}>${children}</span>`);

export const BlockLink = ({ index }) => html`<${Link} to=${addressOf("block", index)}>${number(index)}<//>`;
export const AccountLink = ({ account }) => html`<${Link} to=${addressOf("account", account)}><bdi>${account}</bdi><//>`;
export const UserLink = ({ user }) => html`<${Link} to=${addressOf("user", user)}><bdi>${user}</bdi><//>`;

/** A link to a transaction. `children` describe the link, so they are omitted if the token may not open it. */
export function TransactionLink({ id, children }) {
  const address = addressOf("transaction", id);
  return children ? mayOpen(address) && html`<a href=${address}>${children}</a>` : html`<${Link} class="code" to=${address}>${id}<//>`;
}

/** The time at which figures that do not follow the ledger were loaded. */
export function LoadedAt() {
  const [time] = useState(() => new Date().toISOString());
  return html`<p class="loaded soft screen-only">Loaded on <${Timestamp} at=${time} />. <button type="button" class="link" onClick=${reloadView}>Refresh</button></p>`;
}

/** A button that copies `text` to the clipboard. */
export function Copy({ text, what }) {
  const [isCopied, setCopied] = useState(false);
  const copy = async () => {
    await copyText(text);
    setCopied(true);
    setTimeout(() => setCopied(false), COPIED_MS);
  };
  return html`<button type="button" class="copy" aria-label="Copy ${what}" title="Copy ${what}" onClick=${copy}>
    <svg viewBox="0 0 16 16" aria-hidden="true"><path d=${isCopied ? "M3 8.5l3.5 3.5L13 4.5" : "M5.5 5.5v-3h8v8h-3M2.5 5.5h8v8h-8z"} /></svg>
    <span class="unseen" role="status">${isCopied ? "Copied" : ""}</span>
  </button>`;
}

async function copyText(text) {
  if (navigator.clipboard) {
    await navigator.clipboard.writeText(text);
    return;
  }
  // The Clipboard API is unavailable on pages served over plain HTTP from another host.
  const field = document.createElement("textarea");
  field.value = text;
  document.body.append(field);
  field.select();
  document.execCommand("copy");
  field.remove();
}

/** A hash or id with a copy button. It is abbreviated unless `isWhole` is set. */
export const Code = ({ text, what, isWhole = false }) => html`
  <span class="code-line"><code title=${text}>${isWhole ? text : `${text.slice(0, SHORT_HASH)}…`}</code><${Copy} text=${text} what=${what} /></span>`;

/** Public keys, each on its own line. */
export const Keys = ({ keys }) => keys.map((key) => html`<p key=${key}><${Code} text=${key} what="the key" isWhole /></p>`);

/** The name of the token that made a table's row, on its own line. */
export const Author = ({ of }) => of && html`<small class="author">by ${of}</small>`;

/** A description list of `[name, value]` rows. Rows without a value are omitted. */
export const Facts = ({ rows }) => html`
  <dl class="facts">${rows.filter(([, value]) => value !== null && value !== undefined).map(([name, value]) => html`
    <div key=${name}><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;

/** A warning that is shown if the data came from a local read, which may be stale. */
export const Freshness = ({ data }) => data.isStale && html`
  <p class="note warn">The node could not reach a leader. This data is as of block ${number(data.read_index)} and may be out of date.</p>`;

/** Append a full stop unless the text already ends with one. */
export const asSentence = (text) => (text.endsWith(".") ? text : `${text}.`);

/** An error message with its field errors and an optional retry button. */
export const ErrorNote = ({ problem, retry }) => html`
  <div class="note bad" role="alert"><${StatusIcon} tone="bad" />
    <div>${!repeatsFault(problem) && html`<p>${asSentence(problem.message)}</p>`}
      ${problem.faults?.map((fault) => html`<p>${faultText(fault)}</p>`)}
    </div>
    ${retry && html`<button type="button" onClick=${retry}>Try again</button>`}
  </div>`;

const repeatsFault = ({ message, faults }) => faults?.some(({ detail }) => message.includes(detail));

/** Name the field of a fault in words. The path of the request's only operation means nothing to the user. */
function faultText({ path, detail }) {
  const field = path.replace(/^(\$|path|query|header)(\.|$)/, "").replace(/^(payload\.|operations\[0\](\.\w+)?\.?)/, "");
  const words = field.replace(/\[(\d+)\]/g, (_, place) => ` ${Number(place) + 1}`).replaceAll(".", ", ");
  return asSentence(words ? `${label(words)}: ${detail}` : `Request: ${detail}`);
}

export const Loading = () => html`<p class="loading" role="status">Loading…</p>`;

/** The error of a query, if it has one. The data of an earlier load may follow it. */
export function QueryError({ of: { data, problem, isLoading, retry } }) {
  if (!problem || isLoading) return null;
  const shown = data === undefined ? problem : { message: `${asSentence(problem.message)} The data below may be out of date` };
  return html`<${ErrorNote} problem=${shown} retry=${retry} />`;
}

/** Render the error of `useQuery`, and its result with `children` or else a loading indicator. */
export const QueryResult = ({ of: query, children }) => html`
  <${QueryError} of=${query} />
  ${query.data === undefined ? query.isLoading && html`<${Loading} />` : html`<div class="answer" aria-busy=${query.isLoading}>${children(query.data)}</div>`}`;

/** The title of a view. It takes the focus when it is mounted, unless another element has the focus. */
export function Title({ children, kind }) {
  useEffect(() => {
    if (document.activeElement === document.body) focusTitle();
  }, []);
  return html`<h1 tabindex="-1" id="view-title">${kind && html`<small>${kind}</small>`}${children}</h1>`;
}

/** Focus the view's title after navigation. On the initial page load, the focus stays at the top. */
export function focusTitle() {
  if (!isFirstVisit()) document.querySelector("#view-title")?.focus({ preventScroll: true });
}

/** A pagination link that ignores the second click of a double click. */
export const PageLink = ({ to, children }) => {
  const once = (event) => {
    if (event.detail > 1) event.preventDefault();
  };
  return to ? html`<a class="button" href=${to} onClick=${once}>${children}</a>` : null;
};

/** Download `text` as a file. */
export function saveFile(name, text, type) {
  const url = URL.createObjectURL(new Blob([text], { type }));
  const link = document.createElement("a");
  link.href = url;
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(url), COPIED_MS);
}

/** Track the state of the async function `work`. Returns `[run, isBusy, problem]`. */
export function useAction(work) {
  const [state, setState] = useState({});
  const run = async (...given) => {
    setState({ isBusy: true });
    try {
      await work(...given);
      setState({});
    } catch (problem) {
      setState({ problem });
    }
  };
  return [run, state.isBusy === true, state.problem];
}
