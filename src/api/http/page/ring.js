// Draws the ring as two bands. The outer band has one arc per node, sized by the replicas that the
// node holds. The inner band divides the partitions by their health. Token order is not shown,
// because it is random by design and tells an operator nothing.

import { dot, h, pageUrl, svg } from "./dom.js";
import { plural } from "./format.js";

// The number of `color-N` classes in the stylesheet.
const COLOR_COUNT = 8;
// With more nodes, the labels would overlap. Each arc still has a tooltip.
const MAX_LABELED_NODES = 10;
const MAX_NAME_LENGTH = 11;
const MAX_ZONE_LENGTH = 7;
const NODE_BAND = { radius: 94, width: 22 };
const HEALTH_BAND = { radius: 73, width: 7 };
const LABEL_RADIUS = 121;

// Returns the color class of a node. Gray is reserved for nodes that are not up.
export function nodeColor(node, nodes) {
  return node.state === "up" ? `color-${nodes.indexOf(node) % COLOR_COUNT}` : "neutral";
}

// Divides a circle among `items` by their `size`. Positions are fractions of a turn from the top.
function layOut(items) {
  const visible = items.filter((item) => item.size > 0);
  const total = visible.reduce((sum, item) => sum + item.size, 0);
  let end = 0;
  return visible.map((item) => {
    const start = end;
    end += item.size / total;
    return { ...item, start, share: item.size / total };
  });
}

// Draws an arc as one dash of a circle's outline, which also works for a full circle.
function arc({ radius, width }, { start, share }, attributes) {
  const gap = share < 1 ? Math.min(0.006, share / 4) : 0;
  return svg("circle", {
    r: radius,
    "stroke-width": width,
    pathLength: 1,
    "stroke-dasharray": `${share - gap} 2`,
    transform: `rotate(${360 * (start + gap / 2) - 90})`,
    ...attributes,
  });
}

function nodeLabel({ node, start, share }) {
  const angle = 2 * Math.PI * (start + share / 2);
  const x = LABEL_RADIUS * Math.sin(angle);
  // Shift the two lines of text away from the band: up at the top, and down at the bottom.
  const y = -(LABEL_RADIUS + 7) * Math.cos(angle) - 3;
  const anchor = Math.abs(x) < 20 ? "middle" : x > 0 ? "start" : "end";
  // Names and zones usually differ at their end.
  const shorten = (text, length) => (text.length > length ? `…${text.slice(1 - length)}` : text);
  const percent = `${Math.round(100 * share)}%`;
  const domain = [node.region, node.zone].filter(Boolean).join("/");
  const detail = node.state !== "up" ? node.state : domain ? `${percent} · ${shorten(domain, MAX_ZONE_LENGTH)}` : percent;
  return svg("g", { "text-anchor": anchor },
    svg("text", { x, y, class: "name" }, shorten(node.name, MAX_NAME_LENGTH)),
    svg("text", { x, y: y + 15, class: node.state === "up" ? "detail" : "detail down" }, detail));
}

// Counts the partitions in each state of health. Each partition is counted once.
function partitionHealth({ degraded, quorums }, total) {
  const count = (groups) => groups.reduce((sum, group) => sum + group.partition_numbers.length, 0);
  // A cluster whose nodes are all drained has no degraded partitions, but serves none of them.
  const served = quorums ? Math.min(quorums.readable, quorums.writable) : 0;
  const unavailable = Math.max(total - served, count(degraded.filter((group) => !(group.is_readable && group.is_writable))));
  const incomplete = Math.max(0, count(degraded) - unavailable);
  return [
    { label: "fully replicated", tone: "ok", size: total - unavailable - incomplete },
    { label: "missing a replica", tone: "warning", size: incomplete },
    { label: "no quorum", tone: "error", size: unavailable },
  ];
}

// Describes the further failures after which every partition still has a quorum.
function faultTolerance({ fault_tolerance: tolerance }) {
  if (!tolerance) return null;
  if (!tolerance.node_count) return `Losing one more node can interrupt ${tolerance.outages.map((outage) => outage.keyspace).join(", ")}.`;
  const nodes = tolerance.node_count === 1 ? "one node" : `${tolerance.node_count} nodes`;
  const critical = tolerance.zones
    .filter((loss) => loss.unavailable_partitions || loss.unavailable_shards).map((loss) => loss.zone);
  const zones = critical.length ? `, but not of zone ${critical.join(" or ")}`
    : tolerance.zones.length ? ", or of any one zone" : "";
  const criticalRegions = tolerance.regions
    .filter((loss) => loss.unavailable_partitions || loss.unavailable_shards).map((loss) => loss.region);
  const regions = criticalRegions.length ? ` Losing region ${criticalRegions.join(" or ")} makes keys unavailable.`
    : tolerance.regions.length ? " It tolerates the loss of any one region." : "";
  return `The cluster tolerates the loss of any ${nodes}${zones}.${regions}`;
}

export function shardAvailability({ shards, available_shards }) {
  return `Strong keyspaces: ${available_shards} of ${plural(shards, "shard")} available.`;
}

export function drawRing(overview, { assignments: partitions, ring }) {
  if (!partitions.length) return h("p", { class: "placeholder" }, "This node has not joined a cluster.");
  const byZone = overview.nodes.toSorted((a, b) => (a.region ?? "").localeCompare(b.region ?? "") || a.zone.localeCompare(b.zone));
  const nodeArcs = layOut(byZone.map((node) => ({ node, size: node.partitions })));
  const health = partitionHealth(overview, partitions.length);
  const available = partitions.length - health.at(-1).size;

  const nodeLink = (item) => {
    const { node } = item;
    const leaders = node.report?.raft?.led ?? 0;
    const tooltip = `${node.name}: ${plural(node.partitions, "partition")}, leads ${plural(leaders, "Raft group")}`;
    return svg("a", { href: pageUrl("node", { id: node.node_id }), "data-node": node.name },
      svg("title", {}, tooltip),
      arc(NODE_BAND, item, { class: nodeColor(node, overview.nodes) }),
      nodeArcs.length <= MAX_LABELED_NODES && nodeLabel(item));
  };
  const drawing = svg("svg", { viewBox: "-180 -142 360 290", "aria-label": "Each node's share of the replicas" },
    nodeArcs.map(nodeLink),
    layOut(health).map((item) => arc(HEALTH_BAND, item, { class: item.tone, "data-mark": item.label })),
    svg("text", { class: "total", y: 4 }, available),
    svg("text", { class: "caption", y: 22 }, `of ${partitions.length} partitions`),
    svg("text", { class: "caption", y: 36 }, "available"));
  return [
    drawing,
    h("p", { class: "legend" },
      health.map(({ tone, label, size }) => dot(tone, label, h("b", {}, size))),
      ring.moving > 0 && dot("neutral", "moving", h("b", {}, ring.moving))),
    overview.quorums?.shards > 0 && h("p", { class: "note" }, shardAvailability(overview.quorums)),
    h("p", { class: "note" }, faultTolerance(overview)),
  ];
}
