// Shows one key: its value as text, JSON or hex, the fields of its record, or the elements of its
// collection; its metadata; and the copy on each replica.

import { getJson, request, toApiError } from "./api.js";
import { badge, errorMessage, factList, h, placeholder, setContent, table } from "./dom.js";
import { capitalize, escapeHidden, formatCollectionType, formatDuration, formatKey, formatSize, formatTime, plural } from "./format.js";

// Limits on what is drawn, so that a large or deeply nested value cannot freeze the page.
const MAX_TEXT_BYTES = 64 * 1024;
const MAX_HEX_BYTES = 16 * 1024;
const MAX_JSON_INDENT = 32;
const MAX_ELEMENTS = 1000;
const MAX_SIBLINGS = 20;
const MAX_CELL_CHARS = 200;
const MAX_ENTRY_FIELDS = 20;

const PAGE_ELEMENTS = 100;

const HEX_ROW_BYTES = 16;
const JSON_TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;

const decodeText = (bytes, options) => new TextDecoder("utf-8", { ignoreBOM: true, ...options }).decode(bytes);

// Returns the bytes of a value in a JSON response, which has either `value` or `value_hex`.
function toBytes({ value, value_hex }) {
  if (value_hex === undefined) return new TextEncoder().encode(value);
  return Uint8Array.from(value_hex.match(/../g) ?? [], (digits) => parseInt(digits, 16));
}

// Reads a key. Returns its receipt, and one of these: a `collection` and its `path`, the `elements` of
// a set, the `fields` of a record, or `values`, which holds the bytes of each sibling. A key without a
// value has no `values`.
async function readKey(keyspace, key) {
  // A browser resolves these names as relative paths, even if they are percent-encoded.
  if (key === "." || key === "..") throw new Error("A browser cannot request this key. Use `coterie get`.");
  const path = `/v1/kv/${encodeURIComponent(keyspace)}/${encodeURIComponent(key)}`;
  let response = await request(path);
  if (response.status === 406) {
    // The value is not UTF-8, so JSON cannot carry it.
    response = await request(path, {}, { accept: "application/octet-stream" });
    if (response.ok) {
      const receipt = JSON.parse(response.headers.get("coterie-receipt"));
      return { receipt, values: [new Uint8Array(await response.arrayBuffer())] };
    }
  }
  if (response.status === 404 && (await response.clone().json()).code === "not_found") return { receipt: {}, values: [] };
  // A set that is too large for one response, or is not text, must be read in pages.
  if (response.status === 409 && (await response.clone().json()).code === "wrong_value") return { receipt: {}, collection: { type: "set", length: 0 }, path };
  // Siblings are returned with the status 300.
  if (!response.ok && response.status !== 300) throw await toApiError(response);
  const body = await response.json();
  if (body.collection) return { receipt: body, collection: body.collection, path };
  if (body.fields) return { receipt: body, fields: withExactCounters(body) };
  if (body.elements) return { receipt: body, elements: body.elements };
  return { receipt: body, values: (body.values ?? [body]).map(toBytes) };
}

// Indents and highlights valid JSON. It works on the original tokens, because parsing would round
// large numbers and drop duplicate keys.
function renderJson(bytes) {
  const tokens = decodeText(bytes).match(JSON_TOKEN);
  let depth = 0;
  const newline = (change) => `\n${"  ".repeat(Math.min((depth += change), MAX_JSON_INDENT))}`;
  return tokens.map((token, index) => {
    if (token === "{" || token === "[") return token + newline(1);
    if (token === "}" || token === "]") return newline(-1) + token;
    if (token === ",") return token + newline(0);
    if (token === ":") return ": ";
    const kind = tokens[index + 1] === ":" ? "name" : token.startsWith('"') ? "string" : "literal";
    return h("span", { class: `json-${kind}` }, escapeHidden(token));
  });
}

function renderHex(bytes) {
  const rows = [];
  for (let offset = 0; offset < bytes.length; offset += HEX_ROW_BYTES) {
    const row = [...bytes.subarray(offset, offset + HEX_ROW_BYTES)];
    const digits = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const characters = row.map((byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : ".")).join("");
    rows.push(
      h("span", { class: "note" }, offset.toString(16).padStart(4, "0")),
      `  ${digits.padEnd(3 * HEX_ROW_BYTES)} `,
      h("span", { class: "json-string" }, characters),
      "\n");
  }
  return rows;
}

const FORMATS = {
  Text: { maxBytes: MAX_TEXT_BYTES, render: (bytes) => escapeHidden(decodeText(bytes)) },
  JSON: { maxBytes: MAX_TEXT_BYTES, render: renderJson },
  Hex: { maxBytes: MAX_HEX_BYTES, render: renderHex },
};

// Returns the formats that can show `bytes`, the most suitable one first.
function suitableFormats(bytes) {
  let text;
  try {
    text = decodeText(bytes, { fatal: true });
  } catch {
    return ["Hex", "Text"];
  }
  if (bytes.length > FORMATS.JSON.maxBytes) return ["Text", "Hex"];
  try {
    return typeof JSON.parse(text) === "object" ? ["JSON", "Text", "Hex"] : ["Text", "JSON", "Hex"];
  } catch {
    return ["Text", "Hex"];
  }
}

function download(bytes) {
  // The generic media type keeps the browser from rendering the value as a page of this origin.
  const url = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  h("a", { href: url, download: "value.bin" }).click();
  URL.revokeObjectURL(url);
}

function valueViewer(bytes, label) {
  const formats = suitableFormats(bytes);
  const output = h("div");
  const buttons = Object.keys(FORMATS).map((name) =>
    h("button", { "data-format": name, disabled: !formats.includes(name), onclick: () => show(name) }, name));

  function show(name) {
    const { maxBytes, render } = FORMATS[name];
    for (const button of buttons) button.setAttribute("aria-pressed", button.dataset.format === name);
    setContent(output,
      h("pre", { class: name.toLowerCase(), tabindex: 0 }, render(bytes.subarray(0, maxBytes))),
      bytes.length > maxBytes && h("p", { class: "note" }, `Showing the first ${formatSize(maxBytes)}. Download the value to see all of it.`));
  }

  show(formats[0]);
  const toolbar = h("div", { class: "toolbar" },
    h("div", { class: "segmented", role: "group", "aria-label": "Format" }, buttons),
    h("span", { class: "note grow" }, label, formatSize(bytes.length)),
    h("button", { onclick: () => download(bytes) }, "Download"));
  return h("div", { class: "viewer" }, toolbar, output);
}

// Shows the beginning of a member or value, which the node sends either as text or in hexadecimal.
function elementCell(text, hex) {
  const full = text ?? `0x${hex}`;
  return h("span", { class: "key" }, formatKey(full.slice(0, MAX_CELL_CHARS)), full.length > MAX_CELL_CHARS && "…");
}

const memberCell = ({ member, member_hex }) => elementCell(member, member_hex);
const valueCell = ({ value, value_hex }) => elementCell(value, value_hex);
const entryFieldsCell = ({ fields }) => [
  ...fields.slice(0, MAX_ENTRY_FIELDS).map((field) => h("div", {}, elementCell(field.name, field.name_hex), " = ", valueCell(field))),
  fields.length > MAX_ENTRY_FIELDS && "…",
];
const ELEMENT_COLUMNS = {
  hash: { Field: memberCell, Value: valueCell },
  list: { Index: ({ index }) => String(index), Value: valueCell },
  set: { Member: memberCell },
  stream: { ID: ({ id }) => h("code", {}, id), Fields: entryFieldsCell },
  zset: { Member: memberCell, ">Score": ({ score }) => score },
};

// Shows the elements of a collection, and loads one page at a time.
function collectionViewer(path, initial) {
  const rows = [];
  let collection = initial;
  let cursor = null;
  const summary = h("p", { class: "note" });
  const output = h("div", { id: "elements" });
  const status = h("div", { class: "grow" });
  const more = h("button", { id: "more-elements", hidden: "", onclick: loadPage }, "Load more");

  async function loadPage() {
    more.hidden = true;
    setContent(status, placeholder("Loading…"));
    try {
      const page = await getJson(path, { elements: true, by_score: true, limit: PAGE_ELEMENTS, cursor });
      for (const element of page.elements) rows.push({ ...element, index: rows.length });
      ({ collection, cursor } = page);
      setContent(output, table(rows, ELEMENT_COLUMNS[collection.type]));
      setContent(status, cursor && rows.length >= MAX_ELEMENTS && h("p", { class: "note" }, "Use ", h("code", {}, "coterie elements"), " to see all of them."));
    } catch (error) {
      setContent(status, errorMessage(error));
    }
    const shown = cursor ? `, showing ${rows.length}` : "";
    setContent(summary, `A ${formatCollectionType(collection.type)} of ${plural(collection.length, "element")}${shown}`);
    more.hidden = !cursor || rows.length >= MAX_ELEMENTS;
  }

  loadPage();
  return [summary, output, h("div", { class: "toolbar" }, status, more)];
}

// Returns the fields of a record. A counter that parsing has rounded becomes a BigInt.
const withExactCounters = ({ fields, exact_counters: exact = {} }) => ({
  ...fields,
  ...Object.fromEntries(Object.entries(exact).map(([name, total]) => [name, BigInt(total)])),
});

// Returns the type of a record's field, and a cell with its content.
function describeField(content) {
  if (["number", "bigint"].includes(typeof content)) return { type: "counter", cell: `${content}` };
  if (Array.isArray(content)) return { type: `set of ${plural(content.length, "element")}`, cell: elementCell(JSON.stringify(content)) };
  return { type: "value", cell: typeof content === "string" ? elementCell(content) : valueCell(content) };
}

function recordViewer(fields) {
  const names = Object.keys(fields).sort();
  const rows = names.slice(0, MAX_ELEMENTS).map((name) => ({ name, ...describeField(fields[name]) }));
  const shown = names.length > MAX_ELEMENTS ? `, showing the first ${MAX_ELEMENTS}` : "";
  return [
    h("p", { class: "note" }, `A record of ${plural(names.length, "field")}${shown}`),
    table(rows, { Field: ({ name }) => elementCell(name), Type: ({ type }) => type, Value: ({ cell }) => cell }),
  ];
}

function valueSection(keyspace, { values, elements, fields, collection, path }) {
  if (collection) return collectionViewer(path, collection);
  if (fields) return recordViewer(fields);
  if (elements) {
    const shown = elements.length > MAX_ELEMENTS ? `, showing the first ${MAX_ELEMENTS}` : "";
    return [
      h("p", { class: "note" }, `A set of ${plural(elements.length, "element")}${shown}`),
      h("pre", { tabindex: 0 }, elements.slice(0, MAX_ELEMENTS).map(formatKey).join("\n")),
    ];
  }
  if (!values.length) return placeholder(`This key has no value in keyspace "${keyspace}".`);
  const label = (index) => (values.length > 1 ? `Sibling ${index + 1} of ${values.length} · ` : "");
  return values.slice(0, MAX_SIBLINGS).map((bytes, index) => valueViewer(bytes, label(index)));
}

function metadata(receipt, inspection) {
  const newest = inspection?.replica_states.find((replica) => replica.newest);
  // Prefer the replica's measurement, which does not depend on the browser's clock.
  const ttlMs = newest?.expires_in_ms ?? Math.max(0, receipt.expires_at_ms - Date.now());
  const expiry = receipt.expires_at_ms ? `${formatDuration(ttlMs)} (${formatTime(receipt.expires_at_ms)})` : "none";
  return factList({
    Version: receipt.version && h("code", {}, receipt.version),
    TTL: receipt.version && expiry,
    "Read at": receipt.region && `${receipt.level} in region ${receipt.region}`,
    [inspection?.mode === "strong" ? "Shard" : "Partition"]: inspection?.partition,
  });
}

function replicaSection({ agree, summary, replica_states: replicas }) {
  const state = (replica) => [
    badge(replica.newest ? "ok" : "warning", replica.state === "value" ? (replica.newest ? "current" : "stale") : replica.state),
    replica.note && h("p", { class: "note" }, replica.note),
  ];
  return [
    h("p", { id: "agreement", class: agree ? "note" : "banner warning" }, capitalize(summary)),
    table(replicas, {
      Node: ({ name }) => name,
      ...(replicas.some(({ region }) => region) && { Region: ({ region }) => region }),
      Role: ({ role }) => role,
      State: state,
      Version: ({ version }) => version && h("code", { class: "long" }, version),
      ">Size": ({ size_bytes, collection }) => (collection ? plural(collection.length, "element") : size_bytes === undefined ? null : formatSize(size_bytes)),
      ">Written": ({ age_ms }) => (age_ms === undefined ? null : `${formatDuration(age_ms)} ago`),
    }),
  ];
}

// Loads a key and returns the elements that describe it. If the read fails for lack of a quorum, the
// replicas are still shown.
export async function loadKeyDetails(keyspace, key) {
  // Inspect before reading, because a read repairs stale replicas and would hide the difference.
  const [inspection] = await Promise.allSettled([getJson("/v1/admin/inspect", { keyspace, key })]);
  if ([401, 403].includes(inspection.reason?.status)) return errorMessage(inspection.reason);
  const [read] = await Promise.allSettled([readKey(keyspace, key)]);
  return [
    metadata(read.value?.receipt ?? {}, inspection.value),
    h("div", { id: "value" }, read.value ? valueSection(keyspace, read.value) : errorMessage(read.reason)),
    h("h3", {}, "Replicas"),
    h("div", { id: "replicas" }, inspection.value ? replicaSection(inspection.value) : errorMessage(inspection.reason)),
  ];
}
