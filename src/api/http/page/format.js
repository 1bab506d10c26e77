// Formats numbers, times and untrusted text for display.

export const NONE = "–";

// Formats a number in the largest unit that fits. `units` is sorted in descending order.
function formatScaled(number, units) {
  const [name, factor] = units.find(([, threshold]) => number >= threshold) ?? units.at(-1);
  const scaled = number / factor;
  return Number(scaled.toFixed(scaled < 100 ? 1 : 0)) + name;
}

const SIZE_UNITS = [[" TiB", 2 ** 40], [" GiB", 2 ** 30], [" MiB", 2 ** 20], [" KiB", 2 ** 10], [" B", 1]];
const COUNT_UNITS = [["B", 1e9], ["M", 1e6], ["k", 1e3], ["", 1]];
const LATENCY_UNITS = [[" s", 1e6], [" ms", 1e3], [" µs", 1]];
const DURATION_UNITS = [["d", 864e5], ["h", 36e5], ["min", 6e4], ["s", 1e3]];

export const formatSize = (bytes) => formatScaled(bytes, SIZE_UNITS);
export const formatCount = (number) => formatScaled(number, COUNT_UNITS);

// A latency of 0 means that nothing was measured.
export const formatLatency = (us) => (us ? formatScaled(us, LATENCY_UNITS) : NONE);

// Formats a duration in its largest unit. Days and hours are followed by the next smaller unit.
export function formatDuration(ms) {
  const index = DURATION_UNITS.findIndex(([, threshold]) => ms >= threshold);
  if (index < 0) return `${ms} ms`;
  const [name, factor] = DURATION_UNITS[index];
  const [restName, restFactor] = index < 2 ? DURATION_UNITS[index + 1] : ["", Infinity];
  const rest = Math.floor((ms % factor) / restFactor);
  return `${Math.floor(ms / factor)} ${name}${rest ? ` ${rest} ${restName}` : ""}`;
}

export function formatAge(unixMs) {
  const ageMs = Date.now() - unixMs;
  return ageMs < 60_000 ? "just now" : `${formatDuration(ageMs)} ago`;
}

// Formats a time in the viewer's time zone.
export function formatTime(unixMs) {
  const date = { month: "short", day: "numeric" };
  const time = { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" };
  return new Date(unixMs).toLocaleString(undefined, { ...date, ...time });
}

export const plural = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const formatKeyspaceKind = (kind) => (kind === "lww" ? "last write wins" : kind);
export const formatCollectionType = (type) => (type === "zset" ? "sorted set" : type);
export const formatRegionReplicas = (replicas) => Object.entries(replicas).map(([region, count]) => `${region}=${count}`).join(", ");

// Control characters other than tab and line breaks, and characters that are invisible or reverse
// the direction of text.
const HIDDEN_CHARACTERS = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u202a-\u202e\u2066-\u2069\ufeff]/g;

// Replaces hidden characters with escapes, so that a key or value cannot pose as another one.
export function escapeHidden(text) {
  return text.replace(HIDDEN_CHARACTERS, (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

// Keys are shown on one line, so their tabs and line breaks are escaped too.
export function formatKey(key) {
  return escapeHidden(key).replace(/[\t\n\r]/g, (character) => JSON.stringify(character).slice(1, -1));
}
