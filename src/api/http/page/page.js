// The web console. Every two seconds it fetches /overview from its node and renders the response.
// The node evaluates the cluster's health, so the console and `coterie status` always agree.
// To prevent XSS, text from the cluster is only ever inserted as text nodes, never as markup.
"use strict";

const POLL_INTERVAL_MS = 2000;
const REQUEST_TIMEOUT_MS = 4000;
const SAMPLES = 150;
// Node colors. Red and gray are reserved for failures.
const COLORS = ["#3b82d6", "#2aa889", "#d9a521", "#9a6bd8", "#4cc3e0", "#7fae2f", "#d678b4", "#a9784a"];

let token = "";
let snapshot = null; // The most recent overview and ring, and when they were fetched.
let selectedPartition = null; // The partition of the key that was looked up.

const $ = (id) => document.getElementById(id);

// Creates an HTML or SVG element.
function h(tag, attributes, ...children) {
  const isSvg = ["svg", "path", "text", "circle", "title"].includes(tag);
  const element = isSvg
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  Object.entries(attributes).forEach(([name, value]) => element.setAttribute(name, value));
  element.append(...children.flat());
  return element;
}

// Replaces an element's children only if they changed, which preserves the user's text selection.
function setContent(id, ...children) {
  const updated = h("div", {}, children.flat());
  if (updated.innerHTML !== $(id).innerHTML) $(id).replaceChildren(...updated.childNodes);
}

// Formats a number with the largest unit that fits. `units` is sorted in descending order.
function formatScaled(number, units) {
  const [name, factor] = units.find(([, threshold]) => number >= threshold) ?? units.at(-1);
  const hasDecimal = factor > 1 && number / factor < 100;
  return (hasDecimal ? (number / factor).toFixed(1) : Math.ceil(number / factor)) + name;
}
const formatSize = (bytes) =>
  formatScaled(bytes, [[" TiB", 2 ** 40], [" GiB", 2 ** 30], [" MiB", 2 ** 20], [" KiB", 1024], [" B", 1]]);
const formatCount = (number) => formatScaled(number, [["M", 1e6], ["k", 1e3], ["", 1]]);
const formatLatency = (us) => (us ? formatScaled(us, [[" s", 1e6], [" ms", 1e3], [" µs", 1]]) : "–");
const requests = (load) => load.reads_per_second + load.writes_per_second;

function formatDuration(ms) {
  const units = [["d", 864e5], ["h", 36e5], ["min", 6e4], ["s", 1e3]];
  const [name, factor] = units.find(([, threshold]) => ms >= threshold) ?? ["ms", 1];
  return `${Math.floor(ms / factor)} ${name}`;
}

// Renders text from the node, in which commands are enclosed in backticks.
const withCodeSpans = (text) => text.split("`").map((part, i) => (i % 2 ? h("code", {}, part) : part));
const statusText = (tone, text) => h("span", { class: `status ${tone}` }, text);

function dot(color, ...text) {
  const mark = h("span", { class: "dot" });
  mark.style.background = color;
  return h("span", {}, mark, text);
}

// Renders a table. `columns` maps each header to a function that returns the cell for a row.
// A header that starts with ">" marks a right-aligned numeric column.
function table(id, rows, columns) {
  const specs = Object.entries(columns).map(([header, cell]) =>
    ({ label: header.replace(">", ""), kind: header.startsWith(">") ? "number" : "", cell }));
  const head = specs.map(({ label, kind }) => h("th", { class: kind }, label));
  const line = (row) => h("tr", {}, specs.map(({ label, kind, cell }) =>
    h("td", { class: kind, "data-label": label }, cell(row) ?? "–")));
  setContent(id, rows.length ? [h("thead", {}, h("tr", {}, head)), h("tbody", {}, rows.map(line))] : []);
}

async function fetchJson(path) {
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  const response = await fetch(path, { headers, cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  const body = await response.json();
  if (!response.ok) throw Object.assign(new Error(body.error), { status: response.status });
  return body;
}

function drawHealth({ health, findings, nodes, quorums, degraded }) {
  const label = { ok: "Healthy", warning: "Warning", outage: "Outage" }[health];
  const summary = nodes.length === 1 ? "the only node is up" : `all ${nodes.length} nodes are up`;
  const lines = (findings.length ? findings : [{ text: summary, remedy: "" }]).flatMap(({ text, remedy }, i) => [
    h("p", { class: i ? "" : "headline" }, i ? statusText("warning", "Also: ") : `${label}: `, withCodeSpans(text)),
    h("p", { class: "faint" }, withCodeSpans(remedy)),
  ]);
  const quorum = !quorums ? "" : health !== "outage"
    ? `All ${quorums.partitions} partitions are readable and writable at QUORUM.`
    : `At QUORUM, ${quorums.readable} of ${quorums.partitions} partitions are readable ` +
      `and ${quorums.writable} are writable.`;
  const degradedLine = ({ missing, partitions, readable, writable }) => {
    const effect = readable && writable ? "served by the other replicas"
      : readable ? "not writable" : writable ? "not readable" : "unavailable";
    const subject = `${partitions.length} partition${partitions.length === 1 ? "" : "s"}`;
    return h("p", { class: "faint" }, `${subject} without ${missing.join(", ") || "a leader"}: ${effect}`);
  };
  $("health").className = `card banner wide ${health}`;
  setContent("health", lines, h("p", {}, quorum), degraded.slice(0, 6).map(degradedLine));
  document.title = `${label} · Coterie`;
}

// Returns the SVG path of one partition's ring segment between two radii.
function segment(partition, total, inner, outer) {
  const at = (turn, radius) => {
    const angle = (2 * Math.PI * turn) / total;
    return `${(radius * Math.sin(angle)).toFixed(2)} ${(-radius * Math.cos(angle)).toFixed(2)}`;
  };
  // Stop just short of the next partition: an SVG arc cannot be a full circle.
  const end = partition + 0.9999;
  const large = total === 1 ? 1 : 0;
  return `M${at(partition, outer)}A${outer} ${outer} 0 ${large} 1 ${at(end, outer)}` +
    `L${at(end, inner)}A${inner} ${inner} 0 ${large} 0 ${at(partition, inner)}Z`;
}

function nodeColor(node, nodes) {
  const groupBy = $("colors").value;
  return COLORS[[...new Set(nodes.map((item) => item[groupBy]))].indexOf(node[groupBy]) % COLORS.length];
}

// Draws one segment per partition, with one concentric band per replica.
function drawRing({ overview: { nodes, degraded, quorums }, ring, moves }) {
  const total = ring.partitions.length;
  const band = 42 / Math.max(1, ...ring.partitions.map((item) => item.primaries.length));
  const bands = nodes.map((node) => {
    const segments = ring.partitions.map(({ partition, primaries }) => {
      const rank = primaries.indexOf(node.node_id);
      return rank < 0 ? "" : segment(partition, total, 101 - band * (rank + 1), 100 - band * rank);
    });
    const fill = node.state === "up" ? nodeColor(node, nodes) : "var(--line)";
    return h("path", { d: segments.join(""), fill, "data-node": node.name }, h("title", {}, node.name));
  });
  const unavailable = degraded.filter((item) => !(item.readable && item.writable)).flatMap((item) => item.partitions);
  const marks = [
    ["no quorum", "var(--outage)", unavailable, 102, 106],
    ["moving", "var(--warning)", moves.map((item) => item.partition), 107, 111],
    ["selected key", "var(--text)", selectedPartition === null ? [] : [selectedPartition], 48, 111],
  ].filter(([, , partitions]) => partitions.length);
  const served = quorums ? Math.min(quorums.readable, quorums.writable) : 0;
  $("ring").replaceChildren(
    ...bands,
    ...marks.map(([name, fill, partitions, inner, outer]) =>
      h("path", { d: partitions.map((item) => segment(item, total, inner, outer)).join(""), fill, "data-mark": name })),
    h("text", { y: 0, "font-size": 17, "font-weight": 600 }, `${served} / ${total}`),
    h("text", { y: 15, "font-size": 8 }, "partitions available"),
  );
  const groupBy = $("colors").value;
  const up = new Map(nodes.filter((item) => item.state === "up").map((item) => [item[groupBy], item]));
  setContent("legend",
    [...up].map(([name, node]) => dot(nodeColor(node, nodes), name || "no zone")),
    nodes.filter((item) => item.state !== "up").map((item) => dot("var(--line)", `${item.name} (${item.state})`)),
    marks.map(([name, color]) => dot(color, name)));
}

function chart(history, format, series) {
  const peak = Math.max(0, ...series.flatMap(([, , field]) => history.map((item) => item[field])));
  const line = (field) => history.map((item, i) =>
    `${i ? "L" : "M"}${SAMPLES - history.length + i} ${(98 - (96 * item[field]) / (peak || 1)).toFixed(1)}`);
  return [
    h("p", { class: "caption" },
      series.map(([name, color, field]) => dot(color, `${name} ${format(history.at(-1)?.[field] ?? 0)}`)),
      h("span", { class: "faint" }, `peak ${format(peak)}`)),
    h("svg", { class: "chart", viewBox: `0 0 ${SAMPLES - 1} 100`, preserveAspectRatio: "none" },
      series.toReversed().map(([, stroke, field]) => h("path", { d: line(field).join(""), stroke }))),
  ];
}

function drawTables({ nodes, keyspaces, tasks, findings }) {
  const ifReported = (cell) => (node) => (node.report ? cell(node.report) : null);
  const findingFor = (node) => findings.find((item) => item.kind !== "warning" && item.nodes.includes(node.name));
  const state = (node) => {
    const suffix = ["", "active"].includes(node.ring_state) ? "" : `, ${node.ring_state}`;
    if (node.state !== "up") return statusText("outage", node.state + suffix);
    const kind = findingFor(node)?.kind.replace("_", " ");
    return kind ? statusText("warning", `up${suffix} (${kind})`) : statusText("ok", `up${suffix}`);
  };
  table("nodes", nodes, {
    Node: (item) => dot(nodeColor(item, nodes), item.name),
    State: state,
    Zone: (item) => item.zone || null,
    Version: ifReported((item) => item.binary_version),
    ">Uptime": ifReported((item) => formatDuration(item.uptime_ms)),
    ">Partitions": (item) => item.partitions,
    ">Keys": ifReported((item) => formatCount(item.keys)),
    ">Data": ifReported((item) => formatSize(item.data_bytes)),
    ">Disk free": ifReported((item) => formatSize(item.disk_free_bytes)),
    ">Disk sync": ifReported((item) => formatLatency(item.disk_sync_us)),
    ">Requests/s": ifReported((item) => formatCount(requests(item.load))),
    ">p99": ifReported((item) => formatLatency(item.load.p99_us)),
  });
  table("keyspaces", keyspaces, {
    Keyspace: (item) => item.name,
    Kind: (item) => (item.kind === "lww" ? "last write wins" : item.kind),
    ">Replicas": (item) => item.replicas,
    ">Keys": (item) => formatCount(item.keys),
    ">Data": (item) => formatSize(item.data_bytes),
    ">Reads/s": (item) => formatCount(item.load.reads_per_second),
    ">Writes/s": (item) => formatCount(item.load.writes_per_second),
    ">Errors/s": (item) => formatCount(item.load.errors_per_second),
    ">p99": (item) => formatLatency(item.load.p99_us),
  });
  setContent("keyspace-names", keyspaces.map((item) => h("option", { value: item.name })));
  $("tasks-card").hidden = !tasks.length;
  table("tasks", tasks, {
    Task: (item) => `${item.kind.replace("_", " ")} ${item.name}`,
    Node: (item) => item.node || "all",
    Progress: (item) => [h("progress", { value: item.done, max: item.total }), `${item.done} of ${item.total} ${item.unit}`],
    ">Bytes": (item) => (item.bytes ? formatSize(item.bytes) : null),
    ">Rate": (item) => (item.bytes_per_second ? `${formatSize(item.bytes_per_second)}/s` : null),
    ">Time left": (item) => (item.remaining_ms === null ? "unknown" : formatDuration(item.remaining_ms)),
  });
}

function draw() {
  if (!snapshot) return;
  const { overview } = snapshot;
  setContent("source", `cluster ${overview.cluster_id || "not joined yet"}, reported by ${overview.reported_by}`);
  drawHealth(overview);
  drawRing(snapshot);
  drawTables(overview);
  setContent("charts",
    chart(overview.history, (item) => `${formatCount(item)}/s`, [["reads", COLORS[0], "reads_per_second"],
      ["writes", COLORS[1], "writes_per_second"], ["errors", "var(--outage)", "errors_per_second"]]),
    chart(overview.history, formatLatency, [["p50", COLORS[4], "p50_us"], ["p99", COLORS[3], "p99_us"]]));
}

// Shown when the console's node is unreachable. The same-origin policy prevents querying other
// nodes, so this links to their consoles instead.
function drawConnectionError() {
  const { reported_by: name = "This node", nodes = [] } = snapshot?.overview ?? {};
  const link = (node) => h("a", { href: `${location.protocol}//${node.client_address}/ui` }, node.name);
  const others = nodes.filter((item) => item.name !== name).map(link);
  setContent("connection-error",
    h("p", { class: "headline" }, `${name} is not responding`),
    h("p", {}, snapshot ? `The data below is ${formatDuration(Date.now() - snapshot.at)} old. ` : "", "Retrying."),
    h("p", {}, others.length ? ["Other nodes: ", ...others] : []));
  document.title = "Not responding · Coterie";
}

// Fetches and renders the cluster state. Returns whether access was denied.
async function refresh() {
  let failure = null;
  try {
    const [overview, ring] = await Promise.all([fetchJson("/overview"), fetchJson("/ring")]);
    const moves = ring.summary.moving ? (await fetchJson("/transfers")).moves : [];
    snapshot = { overview, ring, moves, at: Date.now() };
  } catch (error) {
    failure = error;
  }
  const isDenied = [401, 403].includes(failure?.status);
  const isUnreachable = failure !== null && !isDenied;
  if (isDenied) {
    snapshot = null;
    setContent("login-error", token ? failure.message : "This cluster requires authentication.");
  }
  $("login").hidden = !isDenied;
  $("lookup").hidden = failure?.status === 401;
  $("connection-error").hidden = !isUnreachable;
  $("cluster").hidden = !snapshot;
  $("cluster").classList.toggle("stale", isUnreachable);
  if (isUnreachable) drawConnectionError(); else draw();
  return isDenied;
}

// Every denied request is written to the audit log, so stop polling until a new token is entered.
let pollTimer = 0;
async function poll() {
  const isDenied = await refresh();
  clearTimeout(pollTimer);
  if (!isDenied) pollTimer = setTimeout(poll, POLL_INTERVAL_MS);
}

$("login").addEventListener("submit", (event) => {
  event.preventDefault();
  token = $("token").value.trim();
  $("token").value = "";
  poll();
});

$("lookup").addEventListener("submit", async (event) => {
  event.preventDefault();
  const [key, keyspace] = [$("key").value, $("keyspace").value.trim() || "default"].map(encodeURIComponent);
  const found = await fetchJson(`/inspect?key=${key}&keyspace=${keyspace}`)
    .catch((error) => ({ summary: error.message, partition: null, replicas: [] }));
  selectedPartition = found.partition;
  const partitionNote = selectedPartition === null ? "" : ` (partition ${selectedPartition})`;
  setContent("lookup-result", statusText(found.agree ? "ok" : "warning", found.summary), partitionNote);
  table("replicas", found.replicas, {
    Node: (item) => item.name,
    Role: (item) => item.role,
    State: (item) => statusText(item.newest ? "ok" : "warning", item.state),
    Version: (item) => item.version,
    ">Size": (item) => (item.size_bytes === null ? null : formatSize(item.size_bytes)),
    ">Written": (item) => (item.age_ms === null ? null : `${formatDuration(item.age_ms)} ago`),
    ">Expires": (item) => (item.expires_in_ms === null ? null : `in ${formatDuration(item.expires_in_ms)}`),
  });
  draw();
});

$("colors").addEventListener("change", draw);
poll();
