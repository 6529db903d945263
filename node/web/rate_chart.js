// Transactions per second over the last ten minutes, a bar for each ten seconds.

import { html } from "./vendor/preact.js";
import { number } from "./words.js";

const WIDTH = 600;
const HEIGHT = 110;
const BARS = 60;
const GAP = 2;

/** "0.4", "12", "1,234": a slow ledger is not a silent one. */
const rateOf = (rate) => number(rate < 10 ? Math.round(10 * rate) / 10 : Math.round(rate));

export function RateChart({ rates }) {
  if (!rates) return null;
  const most = Math.max(0, ...rates);
  const now = rateOf(rates.at(-1) ?? 0);
  const step = WIDTH / BARS;
  const bars = rates.map((rate, place) => {
    const height = rate > 0 ? Math.max(2, (rate / most) * HEIGHT) : 0;
    const x = WIDTH - (rates.length - place) * step;
    return html`<rect key=${place} x=${x + GAP / 2} y=${HEIGHT - height} width=${step - GAP} height=${height} rx="1.5" />`;
  });
  // Without transactions the chart is there all the same: what stands below it must not jump.
  const peak = most === 0 ? "none in the last ten minutes" : `at most ${rateOf(most)}`;
  return html`
    <section class="card rates" aria-labelledby="rate-title">
      <h2 id="rate-title">Transactions per second</h2>
      <p class="large">${now}<span>now, ${peak}</span></p>
      <svg class="chart" viewBox="0 0 ${WIDTH} ${HEIGHT}" preserveAspectRatio="none" role="img"
        aria-label="In the last ten minutes at most ${rateOf(most)} a second, now ${now}">
        <path class="line" d="M0 ${HEIGHT - 0.5}H${WIDTH}" />${bars}</svg>
      <p class="axis" aria-hidden="true"><span>10 minutes ago</span><span>now</span></p>
    </section>`;
}
