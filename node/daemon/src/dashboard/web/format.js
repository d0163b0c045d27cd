// Numbers, times and ids for people.

/** Shown in place of what nobody measured. */
export const UNKNOWN = "not measured";

/** @param {number | null | undefined} bytes */
export function bytes(bytes) {
  if (bytes === null || bytes === undefined) return UNKNOWN;
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  let value = bytes;
  while (value >= 1024 && at < units.length - 1) {
    value /= 1024;
    at += 1;
  }
  return at === 0 ? `${value} B` : `${value.toFixed(value < 10 ? 1 : 0)} ${units[at]}`;
}

/** A length of time in its largest units: `40 s`, `12 min`, `3 h 20 min`. @param {number} ms */
export function span(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 100) return `${seconds} s`;
  const minutes = Math.round(seconds / 60);
  if (minutes < 60) return `${minutes} min`;
  const hours = Math.floor(minutes / 60);
  if (hours < 48) return minutes % 60 ? `${hours} h ${minutes % 60} min` : `${hours} h`;
  return `${Math.round(hours / 24)} days`;
}

/** A time that something took; short ones with a tenth of a second. @param {number} ms */
export function took(ms) {
  return ms < 9950 ? `${(Math.max(0, ms) / 1000).toFixed(1)} s` : span(ms);
}

// Made once: making one takes longer than a whole table.
const TIME = new Intl.DateTimeFormat([], { hour: "2-digit", minute: "2-digit" });
const DAY = new Intl.DateTimeFormat([], { day: "numeric", month: "short" });
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });

/** The local time of day, with the day unless it is today. @param {number} at */
export function clock(at) {
  const isToday = new Date(at).toDateString() === new Date().toDateString();
  return isToday ? TIME.format(at) : `${DAY.format(at)}, ${TIME.format(at)}`;
}

/** The beginning of an id, as long as commands need it. @param {string | null | undefined} id */
export function short(id) {
  return id ? id.slice(0, 8) : "unknown";
}

/** A node by its id, since anybody may take any name. @param {string} id @param {string | null | undefined} name */
export function nodeLabel(id, name) {
  return name ? `${short(id)} (${name})` : short(id);
}

/** A figure with three or so digits. @param {number | null | undefined} value */
export function figure(value) {
  if (value === null || value === undefined || Number.isNaN(value)) return UNKNOWN;
  const size = Math.abs(value);
  if (size === 0) return "0";
  if (size >= 1000) return WHOLE.format(value);
  if (size < 0.001) return value.toExponential(1);
  return String(Number(value.toPrecision(3)));
}

/** `3 steps`. @param {number} number @param {string} one */
export function count(number, one) {
  return `${WHOLE.format(number)} ${number === 1 ? one : `${one}s`}`;
}

/** A version's or term's number; a new generation of the group counts on its own. @param {number | null | undefined} number */
export function version(number) {
  if (number === null || number === undefined) return "unknown";
  const generation = Math.floor(number / 2 ** 45);
  return generation ? `g${generation}.${number % 2 ** 28}` : String(number);
}
