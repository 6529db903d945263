// Renders a payload as labelled fields. Lists of objects become tables and ids become links.

import { html } from "./html.js";
import { Copy, TransactionLink, UserLink } from "./components.js";
import { amountOf } from "./money.js";
import { label, number } from "./format.js";
import { writeJson } from "./api.js";

const ID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;
const USER_FIELDS = new Set(["to", "from", "user", "user_id", "account"]);
const AMOUNT_FIELDS = new Set(["amount", "amount_cents", "currency"]);
const MAX_ROWS = 100;

const isObject = (value) => value !== null && typeof value === "object" && !Array.isArray(value);

/** All fields of a payload or of metadata, followed by its JSON. Only a plain record has an amount, and all other numbers stay as written. */
export const Payload = ({ payload, isRecord = false }) => {
  const text = writeJson(payload);
  return html`
    ${isObject(payload) ? html`<${Fields} of=${payload} isRecord=${isRecord} />` : html`<p><${Value} value=${payload} /></p>`}
    <details class="fold"><summary>Raw JSON</summary>
      <div class="source"><${Copy} text=${text} what="the JSON" /><pre tabindex="0">${text}</pre></div>
    </details>`;
};

/** The fields of an object: first the amount and currency, then scalars, then nested values. */
function Fields({ of: object, isRecord }) {
  const money = isRecord ? amountOf(object) : null;
  const entries = Object.entries(object).filter(([name]) => money === null || !AMOUNT_FIELDS.has(name));
  const isLong = ([, value]) => value !== null && typeof value === "object";
  const sorted = [...entries.filter((entry) => !isLong(entry)), ...entries.filter(isLong)];
  return html`
    <dl class="fields">
      ${money && html`<div><dt>Amount</dt><dd><b>${money.currency} ${money.amount}</b></dd></div>`}
      ${sorted.map(([name, value]) => html`
        <div key=${name} class=${isLong([name, value]) ? "wide" : ""}>
          <dt><bdi>${label(name)}</bdi></dt><dd><${Value} name=${name} value=${value} /></dd>
        </div>`)}</dl>`;
}

function Value({ name, value }) {
  if (Array.isArray(value)) return html`<${List} items=${value} />`;
  if (isObject(value)) return html`<${Fields} of=${value} />`;
  if (typeof value === "boolean") return value ? "Yes" : "No";
  if (value === null || value === "") return html`<span class="soft">none</span>`;
  if (typeof value === "string" && ID.test(value)) return html`<${TransactionLink} id=${value} />`;
  if (typeof value === "string" && USER_FIELDS.has(name)) return html`<${UserLink} user=${value} />`;
  return html`<span class="text" dir="auto">${String(value)}</span>`;
}

function List({ items }) {
  if (items.length === 0) return html`<span class="soft">none</span>`;
  const shown = items.slice(0, MAX_ROWS);
  const more = items.length > shown.length && html`<p class="soft">${number(items.length - shown.length)} more in the raw JSON.</p>`;
  if (!items.every(isObject)) {
    return html`<ol class="items">${shown.map((item) => html`<li><${Value} value=${item} /></li>`)}</ol>${more}`;
  }
  const names = [...new Set(shown.flatMap(Object.keys))];
  const alignment = (name) => (shown.every((item) => typeof item[name] === "number") ? "n" : "");
  return html`
    <div class="scroll" tabindex="0" role="group" aria-label="List"><table class="inner">
      <thead><tr>${names.map((name) => html`<th scope="col" class=${alignment(name)}>${label(name)}</th>`)}</tr></thead>
      <tbody>${shown.map((item) => html`<tr>${names.map((name) => html`
        <td class=${alignment(name)}>${Object.hasOwn(item, name) && html`<${Value} name=${name} value=${item[name]} />`}</td>`)}</tr>`)}</tbody>
    </table></div>${more}`;
}
