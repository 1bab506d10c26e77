// The overview page. The node evaluates the cluster's health, so this page and `coterie status`
// always agree.

import { getJson } from "./api.js";
import { createLoadCharts } from "./chart.js";
import { badge, card, dot, h, pageHeader, pageUrl, setContent, statTile, table, withCodeSpans } from "./dom.js";
import { eventList } from "./events.js";
import { formatCount, formatDuration, formatKeyspaceKind, formatLatency, formatRegionReplicas, formatSize, plural } from "./format.js";
import { drawRing, nodeColor, shardAvailability } from "./ring.js";

const MAX_DEGRADED_LINES = 6;
const MAX_RECENT_EVENTS = 5;

export const HEALTH = {
  ok: { label: "Healthy", tone: "ok" },
  warning: { label: "Warning", tone: "warning" },
  outage: { label: "Outage", tone: "error" },
};

export const requestRate = (load) => load.reads_per_second + load.writes_per_second;

export function stateBadge(node, findings) {
  const ringState = ["", "active"].includes(node.ring_state) ? "" : `, ${node.ring_state}`;
  if (node.state !== "up") return badge("error", node.state + ringState);
  const finding = findings.find(({ nodes }) => nodes.includes(node.name));
  return finding ? badge("warning", `up${ringState} (${finding.kind.replaceAll("_", " ")})`) : badge("ok", `up${ringState}`);
}

export function findingLines({ text, remedy }, label) {
  return [
    h("p", { class: "headline" }, label && h("b", {}, `${label}: `), withCodeSpans(text)),
    remedy && h("p", { class: "note" }, withCodeSpans(remedy)),
  ];
}

function degradedLine({ missing, partition_numbers: partitions, is_readable: readable, is_writable: writable }) {
  let effect = "unavailable";
  if (readable && writable) effect = "served by the other replicas";
  else if (readable) effect = "not writable";
  else if (writable) effect = "not readable";
  return h("p", {}, `${plural(partitions.length, "partition")} without ${missing.join(", ") || "a leader"}: ${effect}.`);
}

function degradedShardsLine({ missing, count, available }) {
  const effect = available ? "served by the other replicas" : "unavailable";
  return h("p", {}, `${plural(count, "shard")} without ${missing.join(", ") || "a responsive leader"}: ${effect}.`);
}

function healthBanner({ health, findings, nodes, quorums, degraded, degraded_shards }) {
  const { label, tone } = HEALTH[health];
  const allUp = { text: nodes.length === 1 ? "the only node is up" : `all ${nodes.length} nodes are up` };
  const lines = (findings.length ? findings : [allUp]).map((finding, index) => findingLines(finding, index ? "Also" : label));
  const availability = () => health === "outage"
    ? `At their default levels, ${quorums.readable} of ${quorums.partitions} partitions are readable and ${quorums.writable} are writable.`
    : `All ${quorums.partitions} partitions are readable and writable at their default levels.`;
  return h("div", { class: `banner ${tone}` },
    lines, quorums && h("p", {}, availability()), degraded.slice(0, MAX_DEGRADED_LINES).map(degradedLine),
    quorums?.available_shards < quorums?.shards && h("p", {}, shardAvailability(quorums)),
    degraded_shards.slice(0, MAX_DEGRADED_LINES).map(degradedShardsLine));
}

export function loadTiles(load) {
  return [
    statTile("Requests per second", formatCount(requestRate(load)), `${formatCount(load.errors_per_second)} errors per second`),
    statTile("Latency (p99)", formatLatency(load.p99_us), `median ${formatLatency(load.p50_us)}`),
  ];
}

// Formats the highest lag of the given keyspaces, rounded up so that it remains an upper bound.
function formatLag(convergence) {
  const lagMs = Math.max(...convergence.map(({ lag_ms }) => lag_ms ?? Infinity));
  if (lagMs === Infinity) return "unknown";
  return lagMs < 120_000 ? `${Math.ceil(lagMs / 1000)} s` : `${Math.ceil(lagMs / 60_000)} min`;
}

function convergenceTile(convergence, hintCount) {
  const behind = [...new Set(convergence.flatMap((keyspace) => keyspace.behind))];
  const exceptions = [behind.length && `behind: ${behind.join(", ")}`, hintCount && `up to ${plural(hintCount, "write")} only in hints`];
  return convergence.length > 0 && statTile("Convergence lag", formatLag(convergence), exceptions.filter(Boolean).join("; ") || "of quorum keyspaces");
}

function summaryTiles({ nodes, keyspaces, load, convergence, fallback_hint_count }) {
  const sum = (field) => keyspaces.reduce((total, keyspace) => total + keyspace[field], 0);
  // Zones in different regions may have the same name.
  const zones = new Set(nodes.filter((node) => node.zone).map((node) => `${node.region}/${node.zone}`));
  const regions = new Set(nodes.map((node) => node.region).filter(Boolean));
  const domains = [regions.size && plural(regions.size, "region"), zones.size && plural(zones.size, "zone")].filter(Boolean);
  const up = nodes.filter((node) => node.state === "up").length;
  return [
    statTile("Nodes up", `${up} of ${nodes.length}`, domains.length ? `in ${domains.join(" and ")}` : "no zones configured"),
    loadTiles(load),
    statTile("Keys", formatCount(sum("key_count")), `${formatSize(sum("data_bytes"))} in ${plural(keyspaces.length, "keyspace")}`),
    convergenceTile(convergence, fallback_hint_count),
  ];
}

function nodeTable({ nodes, findings }) {
  const reported = (cell) => (node) => (node.report ? cell(node.report) : null);
  return table(nodes, {
    Node: (node) => h("a", { href: pageUrl("node", { id: node.node_id }) }, dot(nodeColor(node, nodes), node.name)),
    State: (node) => stateBadge(node, findings),
    ...(nodes.some((node) => node.region) && { Region: (node) => node.region }),
    Zone: (node) => node.zone || null,
    Version: reported((report) => report.binary_version),
    ">Uptime": reported((report) => formatDuration(report.uptime_ms)),
    ">Partitions": (node) => node.partitions,
    ">Data": reported((report) => formatSize(report.data_bytes)),
    ">Disk free": reported((report) => formatSize(report.disk_free_bytes)),
    ">Requests/s": reported((report) => formatCount(requestRate(report.load))),
    ">p99": reported((report) => formatLatency(report.load.p99_us)),
  });
}

export function keyspaceTable(keyspaces, convergence) {
  const lags = new Map(convergence?.map((entry) => [entry.keyspace, formatLag([entry])]));
  return table(keyspaces.toSorted((a, b) => a.name.localeCompare(b.name)), {
    Keyspace: ({ name }) => h("a", { href: pageUrl("keys", { keyspace: name }) }, name),
    Kind: ({ kind }) => formatKeyspaceKind(kind),
    ">Shards": ({ shards }) => shards,
    ">Replicas": ({ replicas, region_replicas }) => (region_replicas ? formatRegionReplicas(region_replicas) : replicas),
    ">R": ({ read_default }) => read_default,
    ">W": ({ write_default }) => write_default,
    ">Keys": ({ key_count }) => formatCount(key_count),
    ">Data": ({ data_bytes }) => formatSize(data_bytes),
    ">Reads/s": ({ load }) => formatCount(load.reads_per_second),
    ">Writes/s": ({ load }) => formatCount(load.writes_per_second),
    ">Errors/s": ({ load }) => formatCount(load.errors_per_second),
    ">p99": ({ load }) => formatLatency(load.p99_us),
    ...(convergence && { ">Lag": ({ name }) => lags.get(name) }),
  });
}

// Returns a card with the progress of `tasks`, or nothing if there are none.
export function taskCard(tasks) {
  return tasks.length > 0 && card("In progress", table(tasks, {
    Task: ({ kind, name }) => h("span", { class: "long" }, `${kind.replace("_", " ")} ${name}`),
    Node: ({ node }) => node || "all",
    Progress: ({ completed: done, total, unit }) => [h("progress", { value: done, max: total }), `${done} of ${total} ${unit}`],
    ">Bytes": ({ bytes }) => (bytes ? formatSize(bytes) : null),
    ">Rate": ({ bytes_per_second }) => (bytes_per_second ? `${formatSize(bytes_per_second)}/s` : null),
    ">Time left": ({ remaining_ms }) => (remaining_ms === undefined ? "unknown" : formatDuration(remaining_ms)),
  }));
}

function recommendationCard(recommendations) {
  return recommendations.length > 0 && card("Recommendations", recommendations.map((item) => findingLines(item)));
}

export function createOverviewPage() {
  const header = h("div");
  const health = h("div", { id: "health", "aria-live": "polite" });
  const tiles = h("div", { class: "tiles" });
  const tasks = h("div", { id: "tasks" });
  const ring = h("div", { id: "ring" });
  const nodes = h("div", { id: "nodes" });
  const keyspaces = h("div", { id: "keyspaces" });
  const events = h("div", { id: "recent-events" });
  const charts = createLoadCharts();
  return {
    elements: [
      header, health, tiles, tasks,
      h("div", { class: "columns" }, card("Ring", ring), h("div", { class: "stack" }, charts.elements)),
      card("Nodes", nodes),
      card("Keyspaces", keyspaces),
      card(["Recent events", h("a", { href: pageUrl("events") }, "All events")], events),
    ],
    async refresh(overview) {
      setContent(header, pageHeader("Overview", `Cluster ${overview.cluster_id || "not joined yet"}, reported by ${overview.reported_by}`));
      setContent(health, healthBanner(overview));
      setContent(tiles, summaryTiles(overview));
      setContent(tasks, taskCard(overview.tasks), recommendationCard(overview.recommendations));
      setContent(nodes, nodeTable(overview));
      setContent(keyspaces, keyspaceTable(overview.keyspaces, overview.convergence));
      charts.update(overview.history);
      await Promise.all([
        getJson("/v1/admin/ring").then((body) => setContent(ring, drawRing(overview, body))),
        getJson("/v1/admin/events").then((body) => setContent(events, eventList(body.events.slice(0, MAX_RECENT_EVENTS)))),
      ]);
    },
  };
}
