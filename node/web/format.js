// Formats numbers, sizes, times and labels as plain text.

const NUMBER = new Intl.NumberFormat("en");
const DAY = { day: "numeric", month: "long", year: "numeric" };
const SHORT_DAY = { ...DAY, month: "short" };
const CLOCK = { hour: "2-digit", minute: "2-digit", second: "2-digit" };
const CALENDAR_DATE = /^\d{4}-\d\d-\d\d$/;
const UNITS = ["bytes", "kB", "MB", "GB", "TB", "PB"];

export const number = (value) => NUMBER.format(value);
export const day = timeFormat(DAY);
export const shortDay = timeFormat(SHORT_DAY);
export const moment = timeFormat({ ...SHORT_DAY, ...CLOCK });
export const zonedMoment = timeFormat({ ...SHORT_DAY, ...CLOCK, timeZoneName: "short" });
export const clock = timeFormat(CLOCK);
export const utc = (text) => `${text.replace("T", " ").replace("Z", "")} UTC`;
export const timeZone = () => Intl.DateTimeFormat().resolvedOptions().timeZone;

/** Format a count with its noun: "1 block", "2 blocks". */
export const count = (value, one, many = `${one}s`) => `${number(value)} ${Number(value) === 1 ? one : many}`;

/** Format a byte count with at most three digits: "312 GB". */
export function size(bytes) {
  const power = bytes < 1000 ? 0 : Math.min(UNITS.length - 1, Math.floor(Math.log10(bytes) / 3));
  const value = bytes / 1000 ** power;
  return `${power === 0 || value >= 100 ? Math.round(value) : value.toFixed(1)} ${UNITS[power]}`;
}

/** Format a duration: "40 s", "12 min", "5 h", "3 days". */
export function duration(seconds) {
  if (seconds < 120) return `${Math.max(0, Math.round(seconds))} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86_400)} days`;
}

/** Convert a field name to a label: "due_date" becomes "Due date". */
export function label(name) {
  const text = name.replace(/[_\s]+/g, " ").trim();
  return text ? text[0].toUpperCase() + text.slice(1) : name;
}

/** Reduce a name to characters that are safe in a file name and in a shell command. */
export const fileName = (name) => name.replace(/[^\p{L}\p{N}._-]+/gu, "-");

/** Add thousands separators without rounding: "1234567.50" becomes "1,234,567.50". */
export function groupDigits(text) {
  const [whole, fraction] = text.split(".");
  const grouped = whole.replace(/\B(?=(\d{3})+$)/g, ",");
  return fraction === undefined ? grouped : `${grouped}.${fraction}`;
}

/** Return a function that formats a time in a time zone, by default the browser's. A calendar date is never shifted. */
function timeFormat(options) {
  const formats = new Map();
  return (time, zone) => {
    const timeZone = CALENDAR_DATE.test(time) ? "UTC" : zone;
    if (!formats.has(timeZone)) formats.set(timeZone, new Intl.DateTimeFormat("en-GB", { ...options, timeZone }));
    return formats.get(timeZone).format(new Date(time));
  };
}
