// The overview page. The node evaluates the cluster's health, so this page and `coterie status`
// always agree.

import { getJson } from "./api.js";
import { availabilityList } from "./availability.js";
import { createLoadCharts } from "./chart.js";
import { createConvergenceCard, formatLag } from "./convergence.js";
import { badge, card, dot, h, pageHeader, pageUrl, setContent, statTile, table, withCodeSpans } from "./dom.js";
import { eventList } from "./events.js";
import { formatCount, formatDuration, formatKeyspaceKind, formatLatency, formatRegionReplicas, formatSize, NONE, plural } from "./format.js";
import { RingCard } from "./ring-card.js";
import { nodeColor } from "./ring.js";

const DEFAULT_KEYSPACE = "default";
const MAX_RECENT_EVENTS = 5;

export const HEALTH = {
  ok: { label: "Healthy", tone: "ok" },
  warning: { label: "Warning", tone: "warning" },
  degraded: { label: "Degraded", tone: "warning" },
  outage: { label: "Outage", tone: "error" },
};

export const requestRate = (load) => load.reads_per_second + load.writes_per_second;

export function stateBadge(node, findings) {
  const ringState = ["", "active"].includes(node.ring_state) ? "" : `, ${node.ring_state}`;
  if (node.state !== "up") return badge("error", node.state + ringState);
  const finding = findings.find(({ nodes }) => nodes.includes(node.name));
  return finding ? badge("warning", `up${ringState} (${finding.kind.replaceAll("_", " ")})`) : badge("ok", `up${ringState}`);
}

export function findingLines({ text, remedy }) {
  return [h("p", { class: "finding" }, withCodeSpans(text)), remedy && h("p", { class: "note" }, withCodeSpans(remedy))];
}

function healthBanner({ health, headline, findings }) {
  const { label, tone } = HEALTH[health];
  return h("div", { class: `banner ${tone}` },
    h("p", { class: "headline" }, h("b", {}, `${label}: `), withCodeSpans(headline)),
    findings.map(findingLines));
}

export function loadTiles(load) {
  return [
    statTile("Requests per second", formatCount(requestRate(load)), `${formatCount(load.errors_per_second)} errors per second`),
    statTile("Latency (p99)", formatLatency(load.p99_us), `median ${formatLatency(load.p50_us)}`),
  ];
}

// After a start, a keyspace has no partitions in a report until a replica has counted its keys.
const isCounted = (keyspace) => keyspace.partitions > 0;

export const hasSize = ({ report, partitions }) =>
  report.data_bytes > 0 || report.keyspaces.some(isCounted) || (report.serving?.ready && !partitions);

export const uncountedKeysTile = () => statTile("Keys", NONE, "not counted yet");

function summaryTiles({ nodes, keyspaces, load }) {
  const sum = (field) => keyspaces.reduce((total, keyspace) => total + keyspace[field], 0);
  // Zones in different regions may have the same name.
  const zones = new Set(nodes.filter((node) => node.zone).map((node) => `${node.region}/${node.zone}`));
  const regions = new Set(nodes.map((node) => node.region).filter(Boolean));
  const domains = [regions.size && plural(regions.size, "region"), zones.size && plural(zones.size, "zone")].filter(Boolean);
  const up = nodes.filter((node) => node.state === "up").length;
  return [
    statTile("Nodes up", `${up} of ${nodes.length}`, domains.length ? `in ${domains.join(" and ")}` : "no zones configured"),
    loadTiles(load),
    keyspaces.some(isCounted)
      ? statTile("Keys", formatCount(sum("key_count")), `${formatSize(sum("data_bytes"))} in ${plural(keyspaces.length, "keyspace")}`)
      : uncountedKeysTile(),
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
    ">Data": (node) => (node.report && hasSize(node) ? formatSize(node.report.data_bytes) : null),
    ">Disk free": reported((report) => formatSize(report.disk_free_bytes)),
    ">Requests/s": reported((report) => formatCount(requestRate(report.load))),
    ">p99": reported((report) => formatLatency(report.load.p99_us)),
  });
}

export function keyspaceTable(keyspaces, convergence) {
  const lags = new Map(convergence?.map((entry) => [entry.keyspace, formatLag([entry])]));
  return table(keyspaces.toSorted((a, b) => a.name.localeCompare(b.name)), {
    Keyspace: ({ name }) => h("a", { href: pageUrl("keys", { keyspace: name }) }, name),
    Kind: ({ kind, read_only }) => formatKeyspaceKind(kind) + (read_only ? ", read-only" : ""),
    ">Shards": ({ shards }) => shards,
    ">Replicas": ({ replicas, region_replicas }) => (region_replicas ? formatRegionReplicas(region_replicas) : replicas),
    ">R": ({ read_default }) => read_default,
    ">W": ({ write_default }) => write_default,
    ">Keys": ({ partitions, key_count }) => (partitions ? formatCount(key_count) : null),
    ">Data": ({ partitions, data_bytes }) => (partitions ? formatSize(data_bytes) : null),
    ">Reads/s": ({ load }) => formatCount(load.reads_per_second),
    ">Writes/s": ({ load }) => formatCount(load.writes_per_second),
    ">Errors/s": ({ load }) => formatCount(load.errors_per_second),
    ">p99": ({ load }) => formatLatency(load.p99_us),
    ...(convergence && { ">Lag": ({ name }) => lags.get(name) }),
  });
}

// Returns a card with the keyspaces that are in the trash or are being filled, or nothing if there are none.
function hiddenKeyspaceCard(keyspaces) {
  const describe = ({ hidden_reason: reason, purge_at_ms }) => {
    if (reason === "trash") return `in the trash until ${new Date(purge_at_ms).toLocaleString()}`;
    return reason === "filling" ? "being filled" : badge("warning", "fill stopped");
  };
  return keyspaces.length > 0 && card("Trash and restores", table(keyspaces, {
    Keyspace: ({ name }) => name,
    Kind: ({ kind }) => formatKeyspaceKind(kind),
    State: describe,
    ">Keys": ({ partitions, key_count }) => (partitions ? formatCount(key_count) : null),
    ">Data": ({ partitions, data_bytes }) => (partitions ? formatSize(data_bytes) : null),
  }));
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
  return recommendations.length > 0 && card("Recommendations", recommendations.map(findingLines));
}

export function createOverviewPage({ keyspace }) {
  const header = h("div");
  const health = h("div", { id: "health", "aria-live": "polite" });
  const tiles = h("div", { id: "summary", class: "tiles" });
  const tasks = h("div", { id: "tasks" });
  const ring = new RingCard(keyspace ?? DEFAULT_KEYSPACE);
  const convergence = createConvergenceCard();
  const availability = h("div", { id: "availability" });
  const nodes = h("div", { id: "nodes" });
  const keyspaces = h("div", { id: "keyspaces" });
  const hidden = h("div", { id: "hidden-keyspaces" });
  const events = h("div", { id: "recent-events" });
  const charts = createLoadCharts();
  return {
    elements: [
      header, health, tiles, tasks,
      h("div", { class: "columns" }, ring.element, h("div", { class: "stack" }, convergence.element, card("Availability", availability))),
      h("div", { class: "columns" }, charts.elements),
      card("Nodes", nodes),
      card("Keyspaces", keyspaces),
      hidden,
      card(["Recent events", h("a", { href: pageUrl("events") }, "All events")], events),
    ],
    get selectedKeyspace() {
      return ring.keyspace;
    },
    navigate(parameters) {
      ring.selectKeyspace(parameters.keyspace ?? DEFAULT_KEYSPACE);
    },
    async refresh(overview) {
      setContent(header, pageHeader("Overview", `Cluster ${overview.cluster_id || "not joined yet"}, reported by ${overview.reported_by}`));
      setContent(health, healthBanner(overview));
      setContent(tiles, summaryTiles(overview));
      setContent(tasks, taskCard(overview.tasks), recommendationCard(overview.recommendations));
      setContent(nodes, nodeTable(overview));
      setContent(keyspaces, keyspaceTable(overview.keyspaces, overview.convergence));
      setContent(hidden, hiddenKeyspaceCard(overview.hidden_keyspaces));
      setContent(availability, availabilityList(overview));
      ring.update(overview);
      convergence.update(overview);
      charts.update(overview.history);
      const recent = await getJson("/v1/admin/events");
      setContent(events, eventList(recent.events.slice(0, MAX_RECENT_EVENTS)));
    },
  };
}
