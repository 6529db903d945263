// The history of an order: a payment or a hold with all its follow-ups, their totals, and the groups that they belong to.

import { html } from "./html.js";
import { useVisitState } from "./router.js";
import { AccountLink, Author, Day, ErrorNote, QueryResult } from "./components.js";
import { useLiveQuery } from "./query.js";
import { Changes } from "./controls.js";
import { declineText } from "./declines.js";
import { fetchFresh, transferPath } from "./history.js";
import { negated, padded, refundedOf, totalsOf } from "./remainders.js";
import { mayReadAll } from "./rights.js";
import { Forced, Status, Totals, TransferAmount, TransferTable, kindText, transferAddress } from "./transfers.js";
import { count, number } from "./format.js";

const STEPS = 100;
const SHOWN_GROUPS = 5;

const inChainOrder = (one, two) => one.index - two.index || one.position - two.position;

/**
 * Query the `steps` of the order that `transfer` belongs to, oldest first. `isWhole` is false until `extend` has loaded all of them.
 *
 * The `declines` are a separate query, because they can need a scan of the chain, and the totals and actions must not wait for it.
 */
export function useStory(transfer, version) {
  const [limit, setLimit] = useVisitState("steps", STEPS);
  const name = `story ${transfer.id} ${limit} ${transfer.expires_at} ${JSON.stringify(transfer.remaining)}`;
  const story = useLiveQuery(name, version, () => readStory(transfer, limit));
  const originals = story.data?.steps.filter(({ kind, reason }) => !reason && ["transfer", "hold", "capture"].includes(kind)) ?? [];
  const declines = useLiveQuery(`declines ${originals.map(({ id }) => id)} ${limit}`, version, () => readDeclines(originals, limit));
  return { ...story, declines, extend: () => setLimit(limit + STEPS) };
}

async function readStory(transfer, limit) {
  let root = transfer;
  try {
    while (root.original) root = await fetchFresh(transferPath(root.original));
  } catch (problem) {
    if (problem.status !== 404) throw problem; // a declined follow-up can name any id, and a scope can hide an original
  }
  const steps = [root];
  let isWhole = !root.original;
  // The loop also visits the steps that it appends, and so finds the refunds of each capture.
  for (const step of steps) {
    const hasFollowUps = (step.kind === "hold" && !step.reason) || refundedOf(step).length > 0;
    if (hasFollowUps && !(await appendFollowUps(steps, step, limit))) isWhole = false;
  }
  if (!steps.some(({ id }) => id === transfer.id)) steps.push(transfer);
  steps.sort(inChainOrder);
  return { steps, isWhole, hasMore: !isWhole && steps.length >= limit, groups: await readGroups([transfer, ...steps]) };
}

async function readDeclines(originals, limit) {
  const followUps = [];
  let hasMore = false;
  for (const original of originals) {
    if (!(await appendFollowUps(followUps, original, limit, "any"))) hasMore = true;
  }
  return { steps: followUps.filter(({ reason }) => reason), hasMore };
}

/** Append the follow-ups of `original` until there are `limit` steps. Return true if none remains. */
async function appendFollowUps(steps, original, limit, outcome) {
  let after = "";
  while (after !== null && steps.length < limit) {
    const page = await fetchFresh(`${transferPath(original.id)}/follow-ups`, { outcome, after, limit: Math.min(STEPS, limit - steps.length) });
    steps.push(...page.transfers);
    after = page.next;
  }
  return after === null;
}

function readGroups(transfers) {
  const members = new Map(transfers.filter(({ group }) => group).map(({ id, index, position, group }) => [`${index} ${position - group.position}`, id]));
  return Promise.all([...members.values()].slice(0, SHOWN_GROUPS).map((id) => fetchFresh(`api/v1/ledger/groups/${id}`)));
}

export const Story = ({ story, transfer, access }) => (story.data || story.problem) && html`<${QueryResult} of=${story}>${({ groups }) => html`
  <${History} story=${story} transfer=${transfer} />
  <${DeclinesStatus} of=${story.declines} />
  ${groups.map((group) => html`<${Group} key=${group.members[0].id} group=${group} access=${access} />`)}`}<//>`;

function History({ story: { data, declines, extend }, transfer }) {
  const declined = declines.data?.steps.filter(({ id }) => id !== transfer.id) ?? [];
  const steps = [...data.steps, ...declined].sort(inChainOrder);
  return steps.length > 1 && html`<section aria-label="History"><div class="heading"><h2>History</h2></div>
    <div class="panel">${data.isWhole && html`<${Figures} steps=${data.steps} />`}
      <ol class="story">${steps.map((step) => html`<${Step} key=${step.id} step=${step} first=${steps[0]} isCurrent=${step.id === transfer.id} />`)}</ol>
      ${(data.hasMore || declines.data?.hasMore) && html`<p class="rest"><button type="button" class="link" onClick=${extend}>Show more steps</button></p>`}</div></section>`;
}

function DeclinesStatus({ of: { problem, isLoading, retry } }) {
  if (isLoading) return html`<p class="loading" role="status">Loading declined attempts…</p>`;
  return problem && html`<${ErrorNote} problem=${{ message: `Declined attempts could not be loaded: ${problem.message}` }} retry=${retry} />`;
}

function Figures({ steps }) {
  const [root] = steps;
  const accepted = steps.filter(({ reason }) => !reason);
  const postingsOf = (...kinds) => accepted.filter(({ kind }) => kinds.includes(kind)).flatMap(({ postings }) => postings);
  const [paid, refunded] = [postingsOf("transfer", "capture"), postingsOf("reverse")];
  const isHold = root.kind === "hold";
  const figures = [
    ["Reserved", postingsOf("hold", "increase")], ["Released", accepted.flatMap(({ released }) => released ?? [])],
    ["Still on hold", isHold ? root.remaining : []], [isHold ? "Captured" : "Paid", paid], ["Refunded", negated(refunded)],
  ].map(([title, postings]) => [title, totalsOf(postings)]).filter(([, totals]) => totals.length > 0);
  const net = totalsOf([...paid, ...refunded]);
  if (refunded.length) figures.push(["Paid after refunds", net.length ? net : totalsOf(paid).map(({ currency }) => padded("0", currency))]);
  return figures.length > 0 && html`<dl class="balances">${figures.map(([title, totals]) => html`<div><dt>${title}</dt><dd><${Totals} of=${totals} /></dd></div>`)}</dl>`;
}

const Step = ({ step, first, isCurrent }) => html`
  <li aria-current=${isCurrent ? "true" : null}>
    <div><a href=${transferAddress(step.id)}>${kindText(step.kind)}</a><${Forced} of=${step} />
      ${(step.reason || refundedOf(step).length > 0) && html` <${Status} transfer=${step} />`}
      <small><${Day} date=${step.date} />${step.author && ` · by ${step.author}`}${step.memo && (step === first || step.memo !== first.memo) && html` · <bdi>${step.memo}</bdi>`}${step.reason && ` · ${declineText(step)}`}</small></div>
    <div class="amount ${step.reason ? "declined" : ""}"><${TransferAmount} transfer=${step} isBrief />
      ${step.kind === "capture" && step.released?.length > 0 && html`<small><${Totals} of=${totalsOf(step.released)} /> released</small>`}</div>
  </li>`;

function Group({ group: { members, size }, access }) {
  const { transfer: { index, position: placed, group } } = members.find(({ transfer }) => transfer);
  const changes = (kind, position, account) => (kind === "update" || (kind === "lock_period" && mayReadAll(access))) && html`<${Changes} account=${account} index=${index} position=${placed - group.position + position} access=${access} />`;
  const otherRow = ({ id, kind, position, account, reason, author }) => html`<tr key=${id}><td class="date"></td>
    <td class="what">${kindText(kind)}<${Author} of=${author} />${!reason && changes(kind, position, account)}</td>
    <td class="party" colspan="2">${account && html`<${AccountLink} account=${account} />`}</td>
    <td class="status"><${Status} status=${reason ? "declined" : "accepted"} />${reason && html`<small>${declineText({ reason })}</small>`}</td><td></td></tr>`;
  const hidden = size - members.length;
  return html`
    <section aria-label="Group"><div class="heading"><h2>Group of ${count(size, "operation")}</h2><span class="soft">All take effect, or none does</span></div>
      <div class="panel"><${TransferTable} rows=${members.map((member) => member.transfer ?? member)} otherRow=${otherRow} />
        ${hidden > 0 && html`<p class="rest soft">${number(hidden)} more ${hidden === 1 ? "is" : "are"} outside your token's scope, and may have changed an account or the period lock.</p>`}</div></section>`;
}
