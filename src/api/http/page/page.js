// The ring page. Every two seconds it asks its node for /overview and draws the answer. The node
// has judged the cluster already, so this page and `coterie status` say the same.
// Text from the cluster becomes text nodes only, never markup.
"use strict";

const INTERVAL_MS = 2000;
const ANSWER_MS_MAX = 4000;
const SAMPLES = 150;
// No red and no grey: these mean trouble.
const COLOURS = ["#3b82d6", "#2aa889", "#d9a521", "#9a6bd8", "#4cc3e0", "#7fae2f", "#d678b4", "#a9784a"];

let token = "";
let shown = null; // The last overview and ring, and when they came.
let marked = null; // The partition of the key that was looked up.

const $ = (id) => document.getElementById(id);

function make(tag, attributes, ...children) {
  const isDrawn = ["svg", "path", "text", "circle", "title"].includes(tag);
  const element = isDrawn
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  Object.entries(attributes).forEach(([name, value]) => element.setAttribute(name, value));
  element.append(...children.flat());
  return element;
}

// Leaves an element alone that would stay as it is, so that text in it stays selected.
function fill(id, ...children) {
  const next = make("div", {}, children.flat());
  if (next.innerHTML !== $(id).innerHTML) $(id).replaceChildren(...next.childNodes);
}

function scaled(number, units) {
  const [name, factor] = units.find(([, least]) => number >= least) ?? units.at(-1);
  const hasDecimal = factor > 1 && number / factor < 100;
  return (hasDecimal ? (number / factor).toFixed(1) : Math.ceil(number / factor)) + name;
}
const size = (bytes) =>
  scaled(bytes, [[" TiB", 2 ** 40], [" GiB", 2 ** 30], [" MiB", 2 ** 20], [" KiB", 1024], [" B", 1]]);
const count = (number) => scaled(number, [["M", 1e6], ["k", 1e3], ["", 1]]);
const latency = (us) => (us ? scaled(us, [[" s", 1e6], [" ms", 1e3], [" µs", 1]]) : "–");
const requests = (load) => load.reads_per_second + load.writes_per_second;

function time(ms) {
  const units = [["d", 864e5], ["h", 36e5], ["min", 6e4], ["s", 1e3]];
  const [name, factor] = units.find(([, least]) => ms >= least) ?? ["ms", 1];
  return `${Math.floor(ms / factor)} ${name}`;
}

// Commands stand between backticks in the node's sentences.
const sentence = (text) => text.split("`").map((part, i) => (i % 2 ? make("code", {}, part) : part));
const toned = (tone, text) => make("span", { class: `toned ${tone}` }, text);

function dot(colour, ...text) {
  const mark = make("span", { class: "dot" });
  mark.style.background = colour;
  return make("span", {}, mark, text);
}

// A column is its header and its cell. A header that begins with > is that of numbers.
function table(id, rows, columns) {
  const named = Object.entries(columns).map(([header, cell]) =>
    ({ label: header.replace(">", ""), kind: header.startsWith(">") ? "number" : "", cell }));
  const head = named.map(({ label, kind }) => make("th", { class: kind }, label));
  const line = (row) => make("tr", {}, named.map(({ label, kind, cell }) =>
    make("td", { class: kind, "data-label": label }, cell(row) ?? "–")));
  fill(id, rows.length ? [make("thead", {}, make("tr", {}, head)), make("tbody", {}, rows.map(line))] : []);
}

async function ask(path) {
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  const answer = await fetch(path, { headers, cache: "no-store", signal: AbortSignal.timeout(ANSWER_MS_MAX) });
  const body = await answer.json();
  if (!answer.ok) throw Object.assign(new Error(body.error), { status: answer.status });
  return body;
}

function drawVerdict({ health, findings, nodes, partitions, shortages, ...served }) {
  const label = { ok: "All is well", warning: "Warning", outage: "Outage" }[health];
  const well = nodes.length === 1 ? "the only node is up" : `all ${nodes.length} nodes are up`;
  const lines = (findings.length ? findings : [{ text: well, advice: "" }]).flatMap(({ text, advice }, i) => [
    make("p", { class: i ? "" : "headline" }, i ? toned("warning", "Also: ") : `${label}: `, sentence(text)),
    make("p", { class: "faint" }, sentence(advice)),
  ]);
  const quorum = health !== "outage"
    ? `All ${partitions} partitions can be read and written at QUORUM.`
    : `At QUORUM ${served.partitions_readable} of ${partitions} partitions can be read, ` +
      `and ${served.partitions_writable} can be written.`;
  const lack = ({ missing, partitions, readable, writable }) => {
    const effect = readable && writable ? "served by the other replicas"
      : readable ? "not writable" : writable ? "not readable" : "not served";
    return make("p", { class: "faint" }, `${partitions.length} without ${missing.join(", ") || "a leader"}: ${effect}`);
  };
  $("verdict").className = `card verdict wide ${health}`;
  fill("verdict", lines, make("p", {}, partitions ? quorum : ""), shortages.slice(0, 6).map(lack));
  document.title = `${label} · Coterie`;
}

// The outline of one partition's slice between two radii.
function slice(partition, all, inner, outer) {
  const at = (turn, radius) => {
    const angle = (2 * Math.PI * turn) / all;
    return `${(radius * Math.sin(angle)).toFixed(2)} ${(-radius * Math.cos(angle)).toFixed(2)}`;
  };
  const end = partition + 0.9999;
  const large = all === 1 ? 1 : 0;
  return `M${at(partition, outer)}A${outer} ${outer} 0 ${large} 1 ${at(end, outer)}` +
    `L${at(end, inner)}A${inner} ${inner} 0 ${large} 0 ${at(partition, inner)}Z`;
}

function colourOf(node, nodes) {
  const by = $("colours").value;
  return COLOURS[[...new Set(nodes.map((it) => it[by]))].indexOf(node[by]) % COLOURS.length];
}

function drawRing({ overview: { nodes, shortages, ...overview }, ring, moves }) {
  const all = ring.partitions.length;
  const band = 42 / Math.max(1, ...ring.partitions.map((it) => it.primaries.length));
  const bands = nodes.map((node) => {
    const slices = ring.partitions.map(({ partition, primaries }) => {
      const place = primaries.indexOf(node.node_id);
      return place < 0 ? "" : slice(partition, all, 101 - band * (place + 1), 100 - band * place);
    });
    const fill = node.state === "up" ? colourOf(node, nodes) : "var(--line)";
    return make("path", { d: slices.join(""), fill, "data-node": node.name }, make("title", {}, node.name));
  });
  const lost = shortages.filter((it) => !(it.readable && it.writable)).flatMap((it) => it.partitions);
  const marks = [
    ["no quorum", "var(--outage)", lost, 102, 106],
    ["moving", "var(--warning)", moves.map((it) => it.partition), 107, 111],
    ["the key", "var(--text)", marked === null ? [] : [marked], 48, 111],
  ].filter(([, , partitions]) => partitions.length);
  const served = Math.min(overview.partitions_readable, overview.partitions_writable);
  $("ring").replaceChildren(
    ...bands,
    ...marks.map(([name, fill, partitions, inner, outer]) =>
      make("path", { d: partitions.map((it) => slice(it, all, inner, outer)).join(""), fill, "data-mark": name })),
    make("text", { y: 0, "font-size": 17, "font-weight": 600 }, `${served} / ${all}`),
    make("text", { y: 15, "font-size": 8 }, "partitions served"),
  );
  const by = $("colours").value;
  const up = new Map(nodes.filter((it) => it.state === "up").map((it) => [it[by], it]));
  fill("legend",
    [...up].map(([name, node]) => dot(colourOf(node, nodes), name || "no zone")),
    nodes.filter((it) => it.state !== "up").map((it) => dot("var(--line)", `${it.name} (${it.state})`)),
    marks.map(([name, colour]) => dot(colour, name)));
}

function chart(history, show, series) {
  const greatest = Math.max(0, ...series.flatMap(([, , field]) => history.map((it) => it[field])));
  const line = (field) => history.map((it, i) =>
    `${i ? "L" : "M"}${SAMPLES - history.length + i} ${(98 - (96 * it[field]) / (greatest || 1)).toFixed(1)}`);
  return [
    make("p", { class: "caption" },
      series.map(([name, colour, field]) => dot(colour, `${name} ${show(history.at(-1)?.[field] ?? 0)}`)),
      make("span", { class: "faint" }, `peak ${show(greatest)}`)),
    make("svg", { class: "chart", viewBox: `0 0 ${SAMPLES - 1} 100`, preserveAspectRatio: "none" },
      series.toReversed().map(([, stroke, field]) => make("path", { d: line(field).join(""), stroke }))),
  ];
}

function drawTables({ nodes, keyspaces, work, findings }) {
  const told = (cell) => (node) => (node.program_version ? cell(node) : null);
  const fault = (node) => findings.find((it) => it.kind !== "warning" && it.nodes.includes(node.name));
  const state = (node) => {
    const standing = ["", "active"].includes(node.standing) ? "" : `, ${node.standing}`;
    if (node.state !== "up") return toned("outage", node.state + standing);
    const kind = fault(node)?.kind.replace("_", " ");
    return kind ? toned("warning", `up${standing} (${kind})`) : toned("ok", `up${standing}`);
  };
  table("nodes", nodes, {
    Node: (it) => dot(colourOf(it, nodes), it.name), State: state, Zone: (it) => it.zone || null,
    Version: told((it) => it.program_version), ">Uptime": told((it) => time(it.uptime_ms)),
    ">Partitions": (it) => it.partitions, ">Keys": told((it) => count(it.keys)),
    ">Data": told((it) => size(it.data_bytes)), ">Disk free": told((it) => size(it.disk_free_bytes)),
    ">Disk sync": (it) => latency(it.disk_sync_us), ">Requests/s": told((it) => count(requests(it.load))),
    ">p99": told((it) => latency(it.load.p99_us)),
  });
  table("keyspaces", keyspaces, {
    Keyspace: (it) => it.name, Kind: (it) => (it.kind === "lww" ? "last write wins" : it.kind),
    ">Replicas": (it) => it.replicas, ">Keys": (it) => count(it.keys), ">Data": (it) => size(it.data_bytes),
    ">Reads/s": (it) => count(it.load.reads_per_second), ">Writes/s": (it) => count(it.load.writes_per_second),
    ">Errors/s": (it) => count(it.load.errors_per_second), ">p99": (it) => latency(it.load.p99_us),
  });
  fill("keyspace-names", keyspaces.map((it) => make("option", { value: it.name })));
  $("work-card").hidden = !work.length;
  table("work", work, {
    Work: (it) => `${it.kind.replace("_", " ")} ${it.name}`, Node: (it) => it.node || "all",
    Done: (it) => [make("progress", { value: it.done, max: it.total }), `${it.done} of ${it.total} ${it.unit}`],
    ">Bytes": (it) => (it.bytes ? size(it.bytes) : null),
    ">Rate": (it) => (it.bytes_per_second ? `${size(it.bytes_per_second)}/s` : null),
    ">Time left": (it) => (it.left_ms === null ? "unknown" : time(it.left_ms)),
  });
}

function draw() {
  if (!shown) return;
  const { overview } = shown;
  fill("source", `cluster ${overview.cluster_id || "none yet"}, as ${overview.answered_by} sees it`);
  drawVerdict(overview);
  drawRing(shown);
  drawTables(overview);
  fill("charts",
    chart(overview.history, (it) => `${count(it)}/s`, [["reads", COLOURS[0], "reads_per_second"],
      ["writes", COLOURS[1], "writes_per_second"], ["errors", "var(--outage)", "errors_per_second"]]),
    chart(overview.history, latency, [["p50", COLOURS[4], "p50_us"], ["p99", COLOURS[3], "p99_us"]]));
}

// The page's own node is gone. Browsers let a page ask no other, so it offers their pages.
function drawTrouble() {
  const { answered_by: name = "This node", nodes = [] } = shown?.overview ?? {};
  const link = (node) => make("a", { href: `${location.protocol}//${node.client_address}/ui` }, node.name);
  const others = nodes.filter((it) => it.name !== name).map(link);
  fill("trouble",
    make("p", { class: "headline" }, `${name} does not answer this page`),
    make("p", {}, shown ? `The picture below is ${time(Date.now() - shown.at)} old. ` : "", "The page goes on asking."),
    make("p", {}, others.length ? ["Other nodes: ", ...others] : []));
  document.title = "No answer · Coterie";
}

async function refresh() {
  let failure = null;
  try {
    const [overview, ring] = await Promise.all([ask("/overview"), ask("/ring")]);
    const moves = ring.summary.unsettled ? (await ask("/transfers")).moves : [];
    shown = { overview, ring, moves, at: Date.now() };
  } catch (error) {
    failure = error;
  }
  const isRefused = [401, 403].includes(failure?.status);
  const isGone = failure !== null && !isRefused;
  if (isRefused) {
    shown = null;
    fill("why", token ? failure.message : "This cluster serves only its users.");
  }
  $("login").hidden = !isRefused;
  $("lookup").hidden = failure?.status === 401;
  $("trouble").hidden = !isGone;
  $("cluster").hidden = !shown;
  $("cluster").classList.toggle("stale", isGone);
  if (isGone) drawTrouble(); else draw();
  return isRefused;
}

// Each refusal is a line in the audit log, so a refused page waits for its next token.
let next = 0;
async function follow() {
  const isRefused = await refresh();
  clearTimeout(next);
  if (!isRefused) next = setTimeout(follow, INTERVAL_MS);
}

$("login").addEventListener("submit", (event) => {
  event.preventDefault();
  token = $("token").value.trim();
  $("token").value = "";
  follow();
});

$("lookup").addEventListener("submit", async (event) => {
  event.preventDefault();
  const [key, keyspace] = [$("key").value, $("keyspace").value.trim() || "default"].map(encodeURIComponent);
  const found = await ask(`/inspect?key=${key}&keyspace=${keyspace}`)
    .catch((error) => ({ summary: error.message, partition: null, replicas: [] }));
  marked = found.partition;
  fill("found", toned(found.agree ? "ok" : "warning", found.summary), marked === null ? "" : ` (partition ${marked})`);
  table("replicas", found.replicas, {
    Node: (it) => it.name, Role: (it) => it.role, Holds: (it) => toned(it.newest ? "ok" : "warning", it.state),
    Version: (it) => it.version, ">Size": (it) => (it.size_bytes === null ? null : size(it.size_bytes)),
    ">Written": (it) => (it.age_ms === null ? null : `${time(it.age_ms)} ago`),
    ">Expires": (it) => (it.expires_in_ms === null ? null : `in ${time(it.expires_in_ms)}`),
  });
  draw();
});

$("colours").addEventListener("change", draw);
follow();
