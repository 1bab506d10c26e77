// The page of one node.

import { getJson } from "./api.js";
import { createLoadCharts } from "./chart.js";
import { badge, card, consoleUrl, factList, h, pageHeader, pageUrl, placeholder, setContent, statTile, table } from "./dom.js";
import { eventList } from "./events.js";
import { formatCount, formatDuration, formatKey, formatLatency, formatSize, plural } from "./format.js";
import { findingLines, hasSize, keyspaceTable, loadTiles, stateBadge, taskCard, uncountedKeysTile } from "./overview.js";

const MAX_NODE_EVENTS = 10;
const ACTIVITY_TONES = { busy: "ok", throttled: "warning", waiting: "warning", failed: "error" };

function identityFacts(node) {
  const { report } = node;
  return factList({
    "Node ID": h("code", {}, node.node_id),
    "Client address": node.client_address || "reachable only from its own machine",
    "Peer address": node.peer_address,
    Region: node.region,
    Zone: node.zone,
    Version: report?.binary_version,
    "Storage engine": report?.engine?.name,
    Uptime: report && formatDuration(report.uptime_ms),
    "Down for": node.down_for_ms && node.state !== "up" ? formatDuration(node.down_for_ms) : null,
    Partitions: node.partitions,
    "Virtual nodes": node.vnodes,
    "Hints waiting for it": formatSize(node.hint_bytes),
    "Raft groups": report && `${report.raft.group_count}, leads ${report.raft.led}`,
    "Disk sync latency": report && formatLatency(report.disk_sync_us),
  });
}

function reportTiles(node) {
  const { report } = node;
  return [
    loadTiles(report.load),
    hasSize(node) ? statTile("Keys", formatCount(report.key_count), `${formatSize(report.data_bytes)} of data`) : uncountedKeysTile(),
    statTile("Disk used", formatSize(report.disk_used_bytes), `${formatSize(report.disk_free_bytes)} free`),
  ];
}

function peerCard(report) {
  const peers = (report.members ?? []).filter((peer) => !peer.is_self).toSorted((a, b) => a.name.localeCompare(b.name));
  const connection = (peer) => {
    if (!peer.connected) return badge("error", "disconnected");
    return peer.slow ? badge("warning", "slow") : badge("ok", "connected");
  };
  return peers.length > 0 && card("Peers, as this node sees them", table(peers, {
    Peer: (peer) => h("a", { href: pageUrl("node", { id: peer.node_id }) }, peer.name),
    Connection: connection,
    ">Read latency": (peer) => formatLatency(peer.read_latency_us),
    ">Write latency": (peer) => formatLatency(peer.write_latency_us),
    ">Hints stored": (peer) => formatSize(peer.hint_bytes),
  }));
}

// Hot keys and background work are known only to the node itself.
function localCards({ hot_keys, activities }) {
  return [
    hot_keys.length > 0 && card("Hot keys", table(hot_keys, {
      Key: ({ keyspace, key, key_hex }) => key_hex
        ? h("span", { class: "key" }, `0x${key_hex}`)
        : h("a", { class: "key", href: pageUrl("keys", { keyspace, key }) }, formatKey(key)),
      Keyspace: ({ keyspace }) => keyspace,
      ">Requests/s": ({ requests_per_second }) => formatCount(requests_per_second),
      ">Share": ({ share_percent }) => `${share_percent}%`,
    })),
    card("Background work", table(activities, {
      Activity: ({ name }) => name,
      State: ({ state }) => badge(ACTIVITY_TONES[state] ?? "neutral", state),
      Detail: ({ detail }) => h("span", { class: "long" }, detail),
    })),
  ];
}

export function createNodePage({ id }) {
  const summary = h("div", { id: "node", class: "stack" });
  const charts = createLoadCharts();
  const chartRow = h("div", { class: "columns" }, charts.elements);
  const details = h("div", { id: "node-details", class: "stack" });
  const local = h("div", { class: "stack" });
  const events = h("div", { id: "node-events" });
  return {
    elements: [summary, chartRow, details, events, local],
    // The overview includes this member's own load history and its view of its peers.
    selectedNode: id,
    async refresh(overview) {
      const node = overview.nodes.find((member) => member.node_id === id);
      const report = node?.report;
      chartRow.hidden = !report;
      if (!node) {
        setContent(summary, pageHeader("Unknown node"), placeholder("No member of the cluster has this ID."));
        for (const region of [details, events, local]) setContent(region);
        return;
      }
      const findings = overview.findings.filter((finding) => finding.nodes.includes(node.name));
      setContent(summary,
        pageHeader([node.name, stateBadge(node, overview.findings)], `Holds ${plural(node.partitions, "partition")}`),
        findings.length > 0 && h("div", { class: `banner ${node.state === "up" ? "warning" : "error"}` },
          findings.map(findingLines)),
        report && h("div", { class: "tiles" }, reportTiles(node)));
      charts.update(report?.history ?? []);
      setContent(details,
        taskCard(overview.tasks.filter((task) => task.node === node.name)),
        card(["Details", report && !node.is_self && node.client_address !== "" && h("a", { href: consoleUrl(node) }, "Open its console")], identityFacts(node)),
        report && [peerCard(report), card("Keyspaces on this node", keyspaceTable(report.keyspaces))]);
      const [history, status] = await Promise.all([getJson("/v1/admin/events"), node.is_self && getJson("/v1/admin/status")]);
      const own = history.events.filter((event) => event.node === node.name);
      setContent(events, card("Events", eventList(own.slice(0, MAX_NODE_EVENTS))));
      setContent(local, status && localCards(status));
    },
  };
}
