// The health view: cluster health, node status, throughput and the latest blocks.

import { useRef } from "./vendor/preact.js";
import { html } from "./html.js";
import { mayBeStale, pageOf, recordingOf, verdictOf } from "./cluster.js";
import { mayReadAll } from "./rights.js";
import { StaleNotice, OtherNodes } from "./stale_notice.js";
import { LatestBlocks, firstBlock } from "./latest_blocks.js";
import { BlockLink, StatusIcon, Timestamp, Title } from "./components.js";
import { useLiveQuery } from "./query.js";
import { clock, count, duration, number, size } from "./format.js";

const TONES = new Map([["in step", "good"], ["behind", "warn"], ["silent", "bad"]]);
const LOW_DISK = 0.1;
const CHART_WIDTH = 600;
const CHART_HEIGHT = 110;
const SHOWN_BLOCKS = 10;
const BARS = 60;
const BAR_GAP = 2;

export function HealthView({ clusterState, access }) {
  const { cluster } = clusterState;
  if (cluster === null) return html`<${Title}>Health<//><${StaleNotice} clusterState=${clusterState} />`;
  const mayRead = mayReadAll(access);
  return html`
    <${Verdict} clusterState=${clusterState} mayRead=${mayRead} />
    <section aria-labelledby="nodes-title"><h2 id="nodes-title">Nodes</h2>
      <div class="nodes">${cluster.members.map((member) => html`
        <${NodeCard} key=${member.public_key} member=${member} cluster=${cluster} isUnreachable=${clusterState.isUnreachable || clusterState.isLate} />`)}</div>
    </section>
    <div class="side-by-side">
      <${RateChart} rates=${cluster.transactions_per_second} />
      <${PostgresCopy} checkpoint=${cluster.checkpoint} alarms=${cluster.alarms} />
    </div>
    <${Backup} backup=${cluster.backup} alarms=${cluster.alarms} />
    ${mayRead && html`<${LatestBlocks} cluster=${cluster} limit=${SHOWN_BLOCKS} show=${clock} />`}`;
}

function Verdict({ clusterState, mayRead }) {
  const { tone, text } = verdictOf(clusterState);
  const { cluster } = clusterState;
  const alarms = [...new Set(cluster.alarms.map((alarm) => beyondHeading(alarm, text)))].filter(Boolean);
  return html`
    <section class="verdict ${tone}"><${StatusIcon} tone=${tone} />
      <div><${Title}>${text}<//>
        <p><b>${recordingOf(clusterState)}</b></p>
        ${mayBeStale(clusterState) || clusterState.isLate ? html`<p>The last known term is ${number(cluster.term)}.</p><${OtherNodes} cluster=${cluster} />` : html`
          <p>${cluster.leader} is the leader in term ${number(cluster.term)}${mayRead && html`<${TermStart} cluster=${cluster} />`}.
            ${" "}The chain has ${count(cluster.applied_index + 1, "block")}.</p>`}
        ${alarms.length > 0 && html`<ul class="alarms" role="alert">${alarms.map((alarm) => html`<li key=${alarm}>${alarm}</li>`)}</ul>`}
      </div>
    </section>`;
}

/** What an alarm adds to the heading. If the heading states the alarm's fact, only the code and the remedy remain. */
function beyondHeading(alarm, heading) {
  const [, code, fact, remedy] = alarm.match(/^([A-Z_]+): (.*?)(?:\. (.*))?$/s) ?? [];
  if (!code) return heading.includes(alarm) ? null : alarm;
  if (heading.toLowerCase().includes(alarm.slice(code.length + ": ".length).toLowerCase())) return null;
  const silent = fact.match(/^no response from (\S+) for /)?.[1];
  const isStated = silent ? heading.split(", ").some((part) => part.startsWith(`${silent} silent`)) : code === "LEADERLESS" && heading.startsWith("No leader");
  return isStated && remedy ? `${code}: ${remedy}` : alarm;
}

/** When the current term began. A new leader seals a block at once, so the chain has this time even after a restart. */
function TermStart({ cluster: { term, applied_index: applied } }) {
  const start = useRef(null);
  const { data: block } = useLiveQuery(`term ${term}`, applied, async () => {
    if (start.current?.term !== term) start.current = await firstBlock((one) => one.term >= term);
    return start.current;
  });
  return block?.term === term && html`, which began on <${Timestamp} at=${block.timestamp} /> with block <${BlockLink} index=${block.index} />`;
}

function NodeCard({ member, cluster, isUnreachable }) {
  const isOwn = member.name === cluster.node;
  const isLeader = member.name === cluster.leader && !isUnreachable;
  const tone = isUnreachable ? "idle" : (member.alarms?.length ? "warn" : (TONES.get(member.state) ?? "idle"));
  const name = isOwn ? member.name : html`<a href=${pageOf(member)}>${member.name}</a>`;
  return html`
    <article class="card node ${tone}">
      <h3><${StatusIcon} tone=${tone} /><span>${name}</span>${isLeader && html`<span class="tag leads">leader</span>`}
        ${member.role === "learner" && html`<span class="tag">learner</span>`}</h3>
      <p class="state">${isUnreachable ? "unknown" : stateOf(member)}${isOwn && html`<span> · this node</span>`}</p>
      ${!isOwn && member.alarms?.map((alarm) => html`<p class="alarm" key=${alarm}>${alarm}</p>`)}
      <dl>
        <dt>Block</dt><dd>${blockOf(member)}</dd>
        ${member.disk_total_bytes > 0 && html`<${Disk} free=${member.disk_free_bytes} total=${member.disk_total_bytes} />`}
        ${member.version && html`<dt>Version</dt><dd>${member.version}</dd>`}
      </dl>
    </article>`;
}

function blockOf(member) {
  const index = member.applied_index ?? member.match_index;
  return index == null ? "–" : number(index);
}

function stateOf(member) {
  if (member.state === "silent") return "unreachable";
  if (member.state === "behind") return `${count(member.behind_blocks ?? 0, "block")} behind`;
  return member.state === "in step" ? "in sync" : "unknown";
}

const Disk = ({ free, total }) => html`
  <dt>Disk</dt>
  <dd><svg class="bar ${free / total < LOW_DISK ? "bad" : ""}" viewBox="0 0 60 6" aria-hidden="true">
    <rect class="all" width="60" height="6" rx="3" /><rect width=${60 * (1 - free / total)} height="6" rx="3" /></svg>${size(free)} free</dd>`;

/** Format a rate. Rates below 10 keep one decimal place, so that a low rate is not shown as 0. */
const rateOf = (rate) => number(rate < 10 ? Math.round(10 * rate) / 10 : Math.round(rate));

/** Transactions per second over the last ten minutes, with one bar per ten seconds. A node keeps no rates across a restart. */
function RateChart({ rates }) {
  if (!rates) return null;
  const peak = Math.max(0, ...rates);
  const now = rates.length === 0 ? "–" : rateOf(rates.at(-1));
  const period = rates.length < BARS ? "since this node started" : "in the last ten minutes";
  const summary = rates.length === 0 ? "not measured yet" : `now, ${peak === 0 ? "none" : `peak ${rateOf(peak)}`} ${period}`;
  const step = CHART_WIDTH / BARS;
  const bars = rates.map((rate, place) => {
    const height = rate > 0 ? Math.max(2, (rate / peak) * CHART_HEIGHT) : 0;
    const x = CHART_WIDTH - (rates.length - place) * step;
    return html`<rect key=${place} x=${x + BAR_GAP / 2} y=${CHART_HEIGHT - height} width=${step - BAR_GAP} height=${height} rx="1.5" />`;
  });
  // Draw the chart even if it is empty, so that the layout does not shift when traffic starts.
  return html`
    <section class="card rates" aria-labelledby="rate-title">
      <h2 id="rate-title">Transactions per second</h2>
      <p class="large">${now}<span>${summary}</span></p>
      <svg class="chart" viewBox="0 0 ${CHART_WIDTH} ${CHART_HEIGHT}" preserveAspectRatio="none" role="img"
        aria-label="Transactions per second: ${now} ${summary}">
        <rect class="unmeasured" width=${(BARS - rates.length) * step} height=${CHART_HEIGHT}><title>Before this node started</title></rect>
        <path class="line" d="M0 ${CHART_HEIGHT - 0.5}H${CHART_WIDTH}" />${bars}</svg>
      <p class="axis" aria-hidden="true"><span>10 minutes ago</span><span>now</span></p>
    </section>`;
}

/** The last error of a copy, unless an alarm of this node already quotes it. */
const LastError = ({ error, alarms }) => error && !alarms.some((alarm) => alarm.includes(error)) && html`<p class="alarm">${error}</p>`;

function Backup({ backup, alarms }) {
  if (!backup) return null;
  const { index, age_s: age, lag_blocks: lag, lag_s: waited, last_error: error } = backup;
  const tone = error ? "bad" : index < 0 ? "warn" : "good";
  return html`
    <section class="card" aria-labelledby="backup-title"><h2 id="backup-title">Backup</h2>
      <p class="large ${tone}"><${StatusIcon} tone=${tone} />${lag === 0 ? "no blocks waiting" : `${count(lag, "block")} behind`}</p>
      <p>${index < 0 ? "No backed-up block is known." : html`The newest backed-up block, <b>${number(index)}</b>, is ${duration(age)} old.`}${lag > 0 && ` The next block has waited ${duration(waited)}.`}</p>
      <${LastError} error=${error} alarms=${alarms} />
    </section>`;
}

function PostgresCopy({ checkpoint, alarms }) {
  if (!checkpoint) return null;
  const { index, lag_blocks: lag, rows_per_second: rate, last_error: error } = checkpoint;
  const tone = error ? "bad" : "good";
  return html`
    <section class="card copied" aria-labelledby="copy-title"><h2 id="copy-title">PostgreSQL copy</h2>
      <p class="large ${tone}"><${StatusIcon} tone=${tone} />${lag === 0 ? "up to date" : `${count(lag, "block")} behind`}</p>
      <p>${index < 0 ? "No blocks have been copied yet." : html`SQL queries include all blocks up to <b>${number(index)}</b>.`}${rate > 0 && ` Copying ${count(rate, "row")} per second.`}</p>
      <${LastError} error=${error} alarms=${alarms} />
    </section>`;
}
