// A step chart of an account's balance. Only the coordinates use floating point. Each displayed balance is exact.

import { useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { QueryResult } from "./components.js";
import { useLiveQuery } from "./query.js";
import { accountPath, fetchFresh } from "./history.js";
import { Money, sumOf } from "./money.js";
import { moment, number, shortDay } from "./format.js";

const WIDTH = 1000;
const HEIGHT = 200;
const GRID_STEPS = 6;
const TICK = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 6 });

export function BalanceChart({ account: { account: name, version, currency } }) {
  const found = useLiveQuery(`chart ${name}`, version, async () => seriesOf(await fetchFresh(`${accountPath(name)}/balances`)));
  return html`<div class="plot"><${QueryResult} of=${found}>${(series) => (series.points.length < 2
    ? html`<p class="empty">The chart appears after the first transfers.</p>`
    : html`<${Plot} ...${series} currency=${currency} />`)}<//></div>`;
}

/** Return the `points` to draw as `{x, label, balance}`, and a `caption` that describes them. */
function seriesOf({ balances, step }) {
  const changes = balances.filter(({ version }) => version > 1);
  const isDated = changes.length > 1 && changes.some(({ date }) => date !== changes[0].date);
  const onDay = (date, balance) => ({ x: Date.parse(date), label: shortDay(date), balance });
  if (isDated && step === 1 && balances[0].version === 1) {
    const days = new Map();
    let balance = "0";
    for (const change of changes.toSorted((one, two) => one.date.localeCompare(two.date))) {
      balance = sumOf([balance, change.amount]);
      days.set(change.date, balance);
    }
    return { points: [...days].map((entry) => onDay(...entry)), caption: "Closing balance by booking date" };
  }
  // Running balances cannot be recomputed from a sample, so they stay in recording order.
  const start = balances[0].version > step ? `, from entry ${number(balances[0].version)}` : "";
  const caption = `${step > 1 ? `Balance every ${number(step)} entries` : "Balance after each entry"}${start}`;
  const isOrdered = isDated && changes.every(({ date }, place) => place === 0 || changes[place - 1].date <= date);
  const points = isOrdered
    ? changes.map(({ date, balance }) => onDay(date, balance))
    : balances.map(({ version, timestamp, balance }) => ({ x: version, label: moment(timestamp), balance }));
  return { points, caption };
}

function Plot({ points, caption, currency }) {
  const [active, setActive] = useState(null);
  const ticks = ticksOf(points.map(({ balance }) => Number(balance)));
  const [first, last] = [points[0], points.at(-1)];
  const x = (point) => ((point.x - first.x) / (last.x - first.x)) * WIDTH;
  const y = (value) => ((ticks[0] - Number(value)) / (ticks[0] - ticks.at(-1))) * HEIGHT;
  const line = `M0 ${y(first.balance)}${points.map((point) => `H${x(point)}V${y(point.balance)}`).join("")}`;
  const point = (event) => {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    const at = ((event.clientX - left + 2) / width) * WIDTH;
    setActive(Math.max(0, points.findLastIndex((one) => x(one) <= at)));
  };
  const press = (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (step) setActive(Math.min(Math.max((active ?? points.length - 1) + step, 0), points.length - 1));
  };
  const shown = points[active];
  return html`
    <figure>
      <figcaption aria-live="polite">${shown ? html`${shown.label}: <b><${Money} amount=${shown.balance} currency=${currency} /></b>` : caption}</figcaption>
      <div class="ticks" aria-hidden="true">${ticks.map((tick) => html`<span>${TICK.format(tick).replace("-", "\u2212")}</span>`)}</div>
      <svg viewBox="0 0 ${WIDTH} ${HEIGHT}" preserveAspectRatio="none" role="img" tabindex="0"
        aria-label="${caption}, from ${first.label} to ${last.label}. Use the arrow keys to read the values."
        onPointerMove=${point} onPointerLeave=${() => setActive(null)} onKeyDown=${press} onBlur=${() => setActive(null)}>
        <path class="grid" d=${ticks.map((tick) => `M0 ${y(tick)}H${WIDTH}`).join("")} />
        <path class="area" d="${line}V${y(0)}H0z" /><path class="curve" d=${line} />
        ${shown && html`<path class="cursor" d="M${x(shown)} 0V${HEIGHT}" /><path class="dot" d="M${x(shown)} ${y(shown.balance)}h0.01" />`}
      </svg>
      <p class="axis" aria-hidden="true"><span>${first.label}</span><span>${last.label}</span></p>
    </figure>`;
}

/** Return round values in descending order that enclose zero and all `values`. */
function ticksOf(values) {
  const [low, high] = [Math.min(0, ...values), Math.max(0, ...values)];
  if (low === high) return [1, 0];
  const rough = (high - low) / GRID_STEPS;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough);
  const top = Math.ceil(high / step);
  return Array.from({ length: top - Math.floor(low / step) + 1 }, (_, place) => (top - place) * step);
}
