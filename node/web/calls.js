// Calls to this node, and nobody else. The reader's token lives in this tab alone.
//
// Without a token the browser shows whatever it knows of Basic authentication. Each call says that
// it comes from a script: a refusal then makes the browser ask nothing.

const TOKEN_KEY = "bitnexus-token";
const TIMEOUT_MS = 10_000;
const LONG_NUMBER = /\d{16}/;

/** What a node refused, or that it did not answer (status 0). */
export class Problem extends Error {
  constructor(status, detail, faults = []) {
    super(detail);
    this.status = status;
    this.faults = faults;
  }
}

let token = sessionStorage.getItem(TOKEN_KEY) ?? tokenInAddress();
let onRefused = () => {};

/** Show a token from now on; an empty one signs out. */
export function useToken(given) {
  token = given;
  sessionStorage.setItem(TOKEN_KEY, given);
}

/** Call `listener` when the node does not know who asks; it hears whether a token was shown. */
export function whenRefused(listener) {
  onRefused = listener;
}

/** Ask the node and return what it answered as text; raises Problem. */
export async function askText(path, { query = {}, body, timeoutMs = TIMEOUT_MS } = {}) {
  // Whole: the page's own address may have a token in it, and no fetch goes to such a one.
  const url = new URL(path, location.origin + location.pathname);
  for (const [name, value] of Object.entries(query)) {
    if (value !== null && value !== undefined && value !== "") url.searchParams.set(name, value);
  }
  // URLSearchParams encodes a space as "+", which the node reads as a plus sign.
  url.search = url.search.replaceAll("+", "%20");
  const headers = { "X-Requested-With": "XMLHttpRequest" };
  const shown = token;
  if (shown) headers.Authorization = `Bearer ${shown}`;
  if (body !== undefined) headers["Content-Type"] = "application/json";
  const signal = AbortSignal.timeout(timeoutMs);
  let response;
  let text;
  try {
    response = await fetch(url, { method: body === undefined ? "GET" : "POST", headers, body, signal });
    text = await response.text();
  } catch (error) {
    const detail = error.name === "TimeoutError" ? "This node did not answer in time" : "This node does not answer";
    throw new Problem(0, detail);
  }
  if (response.ok) return text;
  // A refusal that comes late says nothing of the token that is shown by now.
  if (response.status === 401 && shown === token) onRefused(shown !== "");
  throw readProblem(response.status, text);
}

/** Ask the node and return its JSON; raises Problem. */
export async function ask(path, options) {
  return readJson(await askText(path, options));
}

/** Read JSON; whole numbers that JavaScript would round become BigInt. */
export function readJson(text) {
  return LONG_NUMBER.test(text) ? JSON.parse(text, exactNumber) : JSON.parse(text);
}

/** Write JSON, with such numbers in all their digits. */
export function writeJson(value, indent = 2) {
  const exact = (_key, one) => (typeof one === "bigint" ? (JSON.rawJSON?.(String(one)) ?? String(one)) : one);
  return JSON.stringify(value, exact, indent);
}

function exactNumber(_key, value, context) {
  const isRounded = typeof value === "number" && !Number.isSafeInteger(value) && /^-?\d+$/.test(context?.source);
  return isRounded ? BigInt(context.source) : value;
}

function readProblem(status, text) {
  try {
    const problem = JSON.parse(text);
    return new Problem(status, problem.detail ?? problem.title, problem.errors ?? []);
  } catch {
    return new Problem(status, `The answer was ${status}`); // of a proxy, perhaps
  }
}

function tokenInAddress() {
  return decodeURIComponent(new URL(document.URL).password);
}
