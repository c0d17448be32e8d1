// Numbers, times and command lines as people read them.

export const NONE = "–";
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const DATE = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "short" });
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;

/**
 * Never rounds something to nothing.
 * @param {number} value
 */
export function number(value) {
  if (value > 0 && value < 0.1) return "<0.1";
  return value < 10 ? String(Number(value.toFixed(1))) : WHOLE.format(value);
}

/**
 * @param {number} value
 * @param {string} noun
 */
export function count(value, noun) {
  return `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** @param {number} perSecond */
export function rate(perSecond) {
  return perSecond < 1000 ? `${number(perSecond)}/s` : `${number(perSecond / 1000)}k/s`;
}

/**
 * Only all is 100 %, and only none is 0 %.
 * @param {number} part
 * @param {number} all
 */
export function percent(part, all) {
  if (!all) return NONE;
  const value = (100 * part) / all;
  return `${value > 99 && value < 100 ? Math.floor(value * 10) / 10 : number(value)} %`;
}

/** @param {number | null | undefined} ms */
export function latency(ms) {
  if (typeof ms !== "number") return NONE;
  return ms < 999.5 ? `${number(ms)} ms` : `${number(ms / 1000)} s`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 120) return `${Math.max(0, Math.round(seconds))} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)} h` : count(Math.floor(seconds / 86_400), "day");
}

/** @param {number} value */
export function bytes(value) {
  if (value < 1024) return `${value} B`;
  return value < 2 ** 20 ? `${number(value / 1024)} KiB` : `${number(value / 2 ** 20)} MiB`;
}

/**
 * In the browser's time zone; with the date unless it is today.
 * @param {string} at RFC 3339
 */
export function moment(at) {
  const date = new Date(at);
  if (Number.isNaN(date.getTime())) return at;
  return (date.toDateString() === new Date().toDateString() ? CLOCK : DATE).format(date);
}

/**
 * @param {string[]} all
 * @param {number} limit
 */
export function names(all, limit = 4) {
  return all.slice(0, limit).join(", ") + (all.length > limit ? ` and ${all.length - limit} more` : "");
}

/**
 * Words for a POSIX shell.
 * @param {string[]} words
 */
export function shellLine(words) {
  return words
    .map((word) => (/^[\w@%+:,./-][\w@%+=:,./-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`))
    .join(" ");
}

/** The codes whose own words do not say what happened. */
const REASONS = new Map([
  ["answer_broke_off", "the response broke off"],
  ["bad_answer", "invalid response"],
  ["callers_deadline", "the caller's deadline passed"],
  ["downstream_closed", "the caller gave up"],
  ["intentions", "denied by the access rules"],
  ["ext_authz", "denied by external authorization"],
  ["try_timeout", "timeout of an attempt"],
]);

/**
 * Why a request or an attempt failed.
 * @param {string} code As in the access log.
 */
export function reasonText(code) {
  return REASONS.get(code) ?? code.replaceAll("_", " ").replace(/^tls\b/, "TLS");
}
