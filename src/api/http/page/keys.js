// The key browser. It loads data only when the user acts, because reads add load and may be audited.

import { getJson } from "./api.js";
import { badge, errorMessage, h, pageHeader, pageUrl, placeholder, setContent } from "./dom.js";
import { formatCollectionType, formatCount, formatDuration, formatKey, formatKeyspaceKind, plural } from "./format.js";
import { loadKeyDetails } from "./value.js";

const PAGE_KEYS = 100;
// A response may have a cursor but few or no keys. One click follows at most this many cursors.
const MAX_REQUESTS_PER_PAGE = 8;

// Returns the prefixes that the user may read in a keyspace. The empty prefix covers all keys. This
// only guides the user; the node checks every request.
function readablePrefixes(identity, keyspace) {
  if (identity.may_administer) return [""];
  const applies = (grant) => ["read", "admin"].includes(grant.permission) && ["", keyspace].includes(grant.keyspace);
  return [...new Set(identity.grants.filter(applies).map((grant) => grant.prefix))].sort();
}

// The keys of one keyspace that start with one prefix, loaded a page at a time.
class KeyList {
  #rows = [];
  #cursor = null;
  #selectedKey = null;
  #list = h("ul", { class: "keys" });
  #status = h("div", { class: "grow" });
  #more = h("button", { id: "more-keys", hidden: "", onclick: () => this.#loadPage() }, "Load more");

  constructor(keyspace, prefix) {
    this.keyspace = keyspace;
    this.prefix = prefix;
    this.element = h("div", {}, this.#list, h("div", { class: "toolbar" }, this.#status, this.#more));
    this.#loadPage();
  }

  select(key) {
    this.#selectedKey = key;
    this.#draw();
  }

  async #loadPage() {
    this.#more.hidden = true;
    setContent(this.#status, placeholder("Loading…"));
    const wanted = this.#rows.length + PAGE_KEYS;
    try {
      for (let requests = 0; requests < MAX_REQUESTS_PER_PAGE; requests++) {
        const query = { prefix: this.prefix, cursor: this.#cursor, limit: wanted - this.#rows.length, keys_only: true };
        const page = await getJson(`/v1/kv/${encodeURIComponent(this.keyspace)}`, query);
        this.#rows.push(...page.rows);
        this.#cursor = page.cursor;
        if (!this.#cursor || this.#rows.length >= wanted) break;
      }
      setContent(this.#status, this.#summary());
    } catch (error) {
      setContent(this.#status, errorMessage(error));
    }
    this.#more.hidden = !this.#cursor;
    this.#draw();
  }

  #summary() {
    const count = plural(this.#rows.length, "key");
    if (this.#cursor) return h("p", { class: "note" }, `The first ${count}`);
    if (this.#rows.length) return h("p", { class: "note" }, count);
    return placeholder(this.prefix ? "No key starts with this prefix." : "This keyspace is empty.");
  }

  #draw() {
    const { keyspace, prefix } = this;
    // A page URL holds text, so a key that is not UTF-8 has no link.
    const binaryItem = ({ key_hex }) => h("li", {}, h("span", { class: "key grow" }, `0x${key_hex}`));
    const item = ({ key, expires_at_ms, siblings, is_set, collection }) => h("li", {},
      h("a", { href: pageUrl("keys", { keyspace, prefix, key }), "aria-current": key === this.#selectedKey },
        h("span", { class: "key grow" }, formatKey(key)),
        expires_at_ms && badge("neutral", "TTL"),
        is_set && badge("neutral", "set"),
        collection && badge("neutral", `${formatCollectionType(collection.type)} · ${formatCount(collection.length)}`),
        siblings && badge("warning", plural(siblings, "sibling"))));
    setContent(this.#list, this.#rows.map((row) => (row.key_hex ? binaryItem(row) : item(row))));
  }
}

export function createKeysPage(initialParameters, identity) {
  let parameters = initialParameters;
  let keyspaces = null;
  let list = null;

  const select = h("select", { id: "keyspace", "aria-label": "Keyspace", onchange: () => go({ keyspace: select.value }) });
  const input = h("input", { id: "prefix", type: "search", "aria-label": "Key prefix", placeholder: "Key prefix", autocomplete: "off", spellcheck: "false" });
  const form = h("form", { class: "toolbar", onsubmit: listKeys },
    select, input, h("button", { class: "primary" }, "List"), h("button", { id: "open-key", type: "button", onclick: openKey }, "Open as key"));
  const grants = h("p", { id: "grants", class: "note" });
  const listCard = h("section", { id: "key-list", class: "card" });
  const detailCard = h("section", { id: "key-details", class: "card" });
  const body = h("div", { id: "browser", class: "stack" }, placeholder("Loading…"));

  // Navigates within this page. Navigating to the current location loads it again.
  function go(target) {
    const url = pageUrl("keys", target);
    if (url === location.hash) draw();
    else location.hash = url;
  }

  function listKeys(event) {
    event.preventDefault();
    list = null;
    go({ keyspace: select.value, prefix: input.value });
  }

  function openKey() {
    go({ keyspace: select.value, prefix: parameters.prefix, key: input.value });
  }

  async function drawDetails(keyspace, key) {
    if (!key) {
      detailCard.replaceChildren(placeholder("Select a key to see its value and replicas."));
      return;
    }
    // A response for a previously selected key only fills an element that is no longer shown.
    const content = h("div", {}, placeholder("Loading…"));
    const reload = h("button", { onclick: () => drawDetails(keyspace, key) }, "Reload");
    detailCard.replaceChildren(h("h2", {}, h("span", { class: "key" }, formatKey(key)), reload), content);
    content.replaceChildren(h("div", {}, await loadKeyDetails(keyspace, key)));
    detailCard.scrollIntoView({ block: "nearest" });
  }

  function draw() {
    if (!keyspaces?.length) return;
    const keyspace = parameters.keyspace ?? (keyspaces.find(({ name }) => name === "default") ?? keyspaces[0]).name;
    const prefixes = readablePrefixes(identity, keyspace);
    const prefix = parameters.prefix ?? prefixes[0] ?? "";
    select.value = keyspace;
    const prefixLink = (granted) => [" ", h("a", { class: "key", href: pageUrl("keys", { keyspace, prefix: granted }) }, formatKey(granted))];
    setContent(grants, Boolean(prefixes[0]) && ["You may read the keys that start with:", prefixes.map(prefixLink)]);
    if (list?.keyspace !== keyspace || list.prefix !== prefix) {
      input.value = prefix;
      list = new KeyList(keyspace, prefix);
      listCard.replaceChildren(list.element);
    }
    list.select(parameters.key);
    drawDetails(keyspace, parameters.key);
  }

  async function loadKeyspaces() {
    keyspaces = (await getJson("/v1/admin/keyspaces")).keyspaces.filter(({ name }) => readablePrefixes(identity, name).length);
    if (!keyspaces.length) {
      body.replaceChildren(placeholder(`User ${identity.name} may not read any keys.`));
      return;
    }
    const kind = ({ mode, merge }) => formatKeyspaceKind(mode === "strong" ? mode : merge);
    const ttl = ({ default_ttl_ms }) => (default_ttl_ms ? `, default TTL ${formatDuration(default_ttl_ms)}` : "");
    const feed = ({ feed_retention_ms }) => (feed_retention_ms ? ", change feed" : "");
    setContent(select, keyspaces.map((keyspace) => h("option", { value: keyspace.name }, `${keyspace.name} (${kind(keyspace)}${ttl(keyspace)}${feed(keyspace)})`)));
    body.replaceChildren(form, grants, h("div", { class: "columns browser" }, listCard, detailCard));
    draw();
  }

  loadKeyspaces().catch((error) => body.replaceChildren(errorMessage(error)));
  return {
    elements: [pageHeader("Keys", "Browse a keyspace and inspect values. The console cannot change them."), body],
    navigate(newParameters) {
      parameters = newParameters;
      draw();
    },
  };
}
