// The card that shows how far the replicas are apart: the convergence lag and the pending hints.

import { LineChart, SAMPLE_SECONDS } from "./chart.js";
import { card, h, setContent } from "./dom.js";
import { formatCount, formatSize, plural } from "./format.js";

// Five minutes, like the load history.
const MAX_SAMPLES = 150;
// After a longer pause, as in a hidden tab, the history starts again.
const MAX_MISSED_SAMPLES = 5;
const MAX_LISTED_NODES = 3;

// Formats the highest lag of the given keyspaces, rounded up so that it remains an upper bound.
export function formatLag(convergence) {
  const lagMs = Math.max(...convergence.map(({ lag_ms }) => lag_ms ?? Infinity));
  if (lagMs === Infinity) return "unknown";
  return lagMs < 120_000 ? `${Math.ceil(lagMs / 1000)} s` : `${Math.ceil(lagMs / 60_000)} min`;
}

const listNodes = (names) => (names.length > MAX_LISTED_NODES ? plural(names.length, "node") : names.join(", "));

const stat = (id, label, value, ...details) => h("div", { class: "stat" },
  h("span", { class: "note" }, label), h("strong", { id }, value), details.map((detail) => detail && h("span", { class: "note" }, detail)));

function lagStat({ convergence }) {
  const behind = [...new Set(convergence.flatMap((keyspace) => keyspace.behind))];
  return convergence.length > 0 &&
    stat("convergence-lag", "Convergence lag", formatLag(convergence), behind.length ? `behind: ${listNodes(behind)}` : "of quorum keyspaces");
}

function hintStat({ nodes, hint_count, fallback_hint_count }) {
  const targets = nodes.filter((node) => node.hint_count > 0);
  const bytes = targets.reduce((sum, node) => sum + node.hint_bytes, 0);
  return stat("hint-count", "Pending hints", hint_count.toLocaleString("en"),
    targets.length ? `${formatSize(bytes)} for ${listNodes(targets.map(({ name }) => name))}` : "nothing to deliver",
    fallback_hint_count > 0 && `up to ${plural(fallback_hint_count, "write")} only in hints`);
}

export function createConvergenceCard() {
  const stats = h("div", { class: "stats" });
  const chart = new LineChart({
    title: "Pending hints",
    format: formatCount,
    minPeak: 4,
    series: [{ label: "hints", color: "warning", field: "hint_count" }],
  });
  // The node keeps no history of hints, so the page collects one while it is open.
  let history = [];
  let latestSlot = 0;

  // Polls are irregular, but the chart needs one sample per interval. A sample therefore replaces an
  // earlier one of the same interval, and also fills the intervals that had none.
  function record(sample) {
    const slot = Math.floor(performance.now() / 1000 / SAMPLE_SECONDS);
    const elapsed = slot - latestSlot;
    latestSlot = slot;
    if (!history.length || elapsed > MAX_MISSED_SAMPLES) history = [sample];
    else if (elapsed === 0) history = history.with(-1, sample);
    else history = [...history, ...Array(elapsed).fill(sample)].slice(-MAX_SAMPLES);
  }

  return {
    element: card(["Convergence", chart.legend], stats, chart.plot),
    update(overview) {
      record({ hint_count: overview.hint_count });
      setContent(stats, lagStat(overview), hintStat(overview));
      chart.update(history);
    },
  };
}
