// The period of a statement: its form, its description, and the limits of a day in a time zone.
// As on the command line, a day is a day in UTC unless the filter `tz` names another time zone.

import { html } from "./html.js";
import { count, day, number, timeZone } from "./format.js";

const MINUTE_MS = 60_000;
const DAY_MS = 86_400_000;
const YEAR_DAYS = 365;
const BASES = new Map([["date", "Booking date"], ["time", "Recording time"]]);

export const isDate = (text) => /^\d{4}-\d\d-\d\d$/.test(text) && new Date(text).toJSON()?.startsWith(text) === true;

/** Return the error in a period that came from the URL, or null. */
export function periodProblem({ from, to, by, tz }) {
  const invalid = [from, to].find((date) => date && !isDate(date));
  if (invalid) return new Error(`"${invalid}" is not a date such as 2026-12-20`);
  if (from && to && from > to) return new Error("The period ends before it starts");
  if (!BASES.has(by)) return new Error(`"by" must be "date" or "time"`);
  try {
    day(0, tz);
    return null;
  } catch {
    return new Error(`"${tz}" is not a time zone such as Europe/Paris`);
  }
}

/** Describe a period: "1 December 2026 to 31 December 2026, by booking date. Time zone: UTC." */
export function periodText({ from, to, by, tz }) {
  const open = from ? `From ${day(from)}` : to ? `Up to ${day(to)}` : "All dates";
  return `${from && to ? `${day(from)} to ${day(to)}` : open}, by ${BASES.get(by).toLowerCase()}. Time zone: ${tz}.`;
}

/** Return the first and the last microsecond of a period as RFC 3339 times. */
export const timeRange = ({ from, to, tz }) => ({
  from: from && new Date(startOfDay(Date.parse(from), tz)).toISOString(),
  to: to && new Date(Math.min(startOfDay(Date.parse(to) + DAY_MS, tz), Date.UTC(10000)) - 1).toISOString().replace("Z", "999Z"),
});

/** Return `[title, {from, to}]` for this month, last month and this year in a time zone. */
export function recentPeriods(zone) {
  const [year, month] = dateIn(Date.now(), zone).split("-").map(Number);
  const date = (months, days) => new Date(Date.UTC(year, months, days)).toISOString().slice(0, "2026-12-20".length);
  const months = (first, count) => ({ from: date(first, 1), to: date(first + count, 0) });
  return [["This month", months(month - 1, 1)], ["Last month", months(month - 2, 1)], ["This year", months(0, 12)]];
}

const dateFormats = new Map();

/** Return the date of an instant in a time zone, as YYYY-MM-DD. */
export function dateIn(time, zone) {
  if (!dateFormats.has(zone)) dateFormats.set(zone, new Intl.DateTimeFormat("en-US", { timeZone: zone, year: "numeric", month: "2-digit", day: "2-digit" }));
  const [month, date, year] = dateFormats.get(zone).format(new Date(time)).split("/");
  return `${year.padStart(4, "0")}-${month}-${date}`;
}

/** Find the first minute of a date in a time zone. It is a search, because a change of the clocks can skip midnight. */
function startOfDay(midnightUtc, zone) {
  let [low, high] = [(midnightUtc - DAY_MS) / MINUTE_MS, (midnightUtc + DAY_MS) / MINUTE_MS];
  while (low < high) {
    const middle = Math.floor((low + high) / 2);
    if (Date.parse(dateIn(middle * MINUTE_MS, zone)) < midnightUtc) low = middle + 1;
    else high = middle;
  }
  return low * MINUTE_MS;
}

/**
 * The form that selects a period. It calls `onChoose` with its fields only when it is submitted, so that a date can be typed.
 * The inputs are uncontrolled, so that a poll cannot erase them. `children` are additional inputs.
 */
export function PeriodForm({ period, onChoose, children }) {
  const { from, to, by, tz } = period;
  const submit = (event) => {
    event.preventDefault();
    const fields = Object.fromEntries(new FormData(event.target));
    onChoose({ ...fields, tz: fields.tz.trim() === "UTC" ? "" : fields.tz.trim() });
  };
  const zones = new Set(["UTC", timeZone(), ...Intl.supportedValuesOf("timeZone")]);
  return html`
    <form key=${JSON.stringify(period)} class="filters period" aria-label="Period" onSubmit=${submit}>
      <label>From<input type="date" name="from" max="9999-12-31" defaultValue=${from} /></label>
      <label>To<input type="date" name="to" max="9999-12-31" defaultValue=${to} /></label>
      <label>By<select name="by">${[...BASES].map(([value, text]) => html`<option value=${value} defaultSelected=${value === by}>${text}</option>`)}</select></label>
      <label>Time zone<select name="tz">${[...zones.add(tz)].map((zone) => html`<option defaultSelected=${zone === tz}>${zone}</option>`)}</select></label>
      ${children}
      <button>Apply</button>
      ${(from || to || period.kind) && html`<button type="button" class="link" onClick=${() => onChoose({ by, tz: tz === "UTC" ? "" : tz })}>Show all</button>`}
    </form>`;
}

/** The field of a report's form that hides all later blocks. */
export const BlockField = ({ block }) => html`
  <label>As of block<input type="text" name="block" inputmode="numeric" pattern="[0-9]*" placeholder="Newest" autocomplete="off" defaultValue=${block} /></label>`;

/** Return the error in a block number that came from the URL, or null. */
export const blockProblem = (block) => (block && !/^\d{1,12}$/.test(block) ? new Error(`"${block}" is not a block number`) : null);

/** Explains a report that is fixed to `block`. `newest` is the address of the same report without that limit. */
export const PinNote = ({ block, newest }) => block && html`
  <p class="note screen-only"><span>This report ignores everything that was recorded after block ${number(block)}. <a href=${newest}>Show the newest figures</a></span></p>`;

/** Describe a booking date that is years away, or return null. The limits are those of cluster/bookkeeping/far_dates.py. */
export function farDateText(date) {
  const days = (Date.parse(date) - Date.parse(dateIn(Date.now(), "UTC"))) / DAY_MS;
  if (!isDate(date) || (days < YEAR_DAYS && -days < 2 * YEAR_DAYS)) return null;
  return `${day(date)} is ${count(Math.floor(Math.abs(days) / YEAR_DAYS), "year")} in the ${days > 0 ? "future" : "past"}.`;
}
