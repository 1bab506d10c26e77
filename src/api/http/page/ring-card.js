// The card of the ring: the choice of a keyspace, the search for a key, the drawing and its legend.

import { getJson } from "./api.js";
import { card, h, pageUrl, placeholder, setContent, svg } from "./dom.js";
import { formatKeyspaceKind, plural } from "./format.js";
import { RingDrawing, STATES, VIEW_BOX, shorten, stateSwatch } from "./ring.js";

// A key is looked up once the user has stopped typing for this long.
const TYPING_PAUSE_MS = 150;
const MAX_KEYSPACE_LENGTH = 14;
const MAX_LISTED_NODES = 6;

const nodeLink = ({ node_id, name }) => h("a", { href: pageUrl("node", { id: node_id }) }, name);

function centerText(name, count, unit, keyspace) {
  const quorums = keyspace?.read_default ? `, R = ${keyspace.read_default}, W = ${keyspace.write_default}` : "";
  return [
    svg("text", { class: "title", y: -20 }, shorten(name, MAX_KEYSPACE_LENGTH)),
    svg("text", { class: "count", y: 4 }, plural(count, unit)),
    keyspace && svg("text", { y: 23 }, `N = ${keyspace.replicas}${quorums}`),
    keyspace && svg("text", { y: 39 }, formatKeyspaceKind(keyspace.kind)),
  ];
}

function legend(partitions, unit) {
  const replicas = partitions.flatMap((partition) => partition.owners);
  return Object.entries(STATES).map(([state, { label }]) => {
    const count = (items) => items.filter((item) => item.state === state).length;
    return h("div", { class: count(partitions) + count(replicas) ? null : "absent" },
      h("b", { class: "labeled-dot" }, stateSwatch(state), label),
      h("span", {}, plural(count(partitions), unit)),
      h("span", {}, plural(count(replicas), "replica")));
  });
}

// Names the nodes whose replicas are not in sync, which a track per replica does not show.
function exceptions(partitions, nodes) {
  const replicas = partitions.flatMap((partition) => partition.owners);
  return ["unavailable", "behind", "moving"].map((state) => {
    const indexes = [...new Set(replicas.filter((replica) => replica.state === state).map(({ node_index }) => node_index))].sort((a, b) => a - b);
    const links = indexes.slice(0, MAX_LISTED_NODES).map((index, position) => [position > 0 && ", ", nodeLink(nodes[index])]);
    const rest = indexes.length > MAX_LISTED_NODES && ` and ${indexes.length - MAX_LISTED_NODES} more`;
    return indexes.length > 0 && h("span", {}, `Replicas ${state === "moving" ? "moving to" : `${state} on`} `, links, rest, ". ");
  });
}

export class RingCard {
  // The ring that is drawn, with its `nodes`, `unit` and `drawing`. Null if there is none.
  #shown = null;
  // The result for the key in the input: its `partition` or an `error`. Null until there is one.
  #lookup = null;
  #lookupTimer = 0;
  #hoveredPartition = null;

  #select = h("select", {
    id: "ring-keyspace",
    "aria-label": "Keyspace",
    onchange: () => location.assign(pageUrl("overview", { keyspace: this.#select.value })),
  });
  #input = h("input", {
    id: "ring-key",
    type: "search",
    "aria-label": "Key to locate",
    placeholder: "Type a key to find its replicas",
    autocomplete: "off",
    spellcheck: "false",
    oninput: () => this.#scheduleLookup(),
  });
  #bands = svg("g");
  #marker = svg("g", { class: "marker" });
  #image = svg("svg", {
    class: "ring",
    viewBox: VIEW_BOX,
    role: "img",
    "aria-label": "The partitions in hash order, with their replicas",
    onpointermove: (event) => this.#hover(event),
    onpointerleave: () => this.#hover(null),
  }, this.#bands, this.#marker);
  #selection = h("div", { id: "ring-selection" });
  #legend = h("div", { id: "ring-legend" });
  #figure = h("div", { hidden: "" }, this.#image, this.#selection, this.#legend);
  #message = h("div");

  constructor(keyspace) {
    this.keyspace = keyspace;
    this.element = card("Ring", h("div", { class: "toolbar" }, this.#select, this.#input), h("div", { id: "ring" }, this.#figure, this.#message));
  }

  // The previous ring stays visible until the next `update`.
  selectKeyspace(keyspace) {
    this.keyspace = keyspace;
    this.#scheduleLookup();
  }

  update({ ring, nodes, keyspaces, availability }) {
    setContent(this.#select, availability.map(({ keyspace }) => h("option", { value: keyspace }, keyspace)));
    // Assigning the value would disturb an open menu.
    if (this.#select.value !== this.keyspace) this.#select.value = this.keyspace;
    this.#figure.hidden = !ring;
    setContent(this.#message, !ring && placeholder(availability.length ? "This keyspace does not exist." : "This node has not joined a cluster."));
    this.#shown = null;
    if (!ring) return;

    const keyspace = keyspaces.find(({ name }) => name === ring.keyspace);
    const unit = keyspace?.kind === "strong" ? "shard" : "partition";
    const drawing = new RingDrawing(ring.partition_health, nodes);
    this.#shown = { keyspace: ring.keyspace, partitions: ring.partition_health, nodes, unit, drawing };
    setContent(this.#bands, drawing.draw(unit), centerText(ring.keyspace, ring.partition_health.length, unit, keyspace));
    setContent(this.#legend, legend(ring.partition_health, unit));
    this.#drawSelection();
  }

  #scheduleLookup() {
    clearTimeout(this.#lookupTimer);
    this.#lookup = null;
    this.#drawSelection();
    if (this.#input.value) this.#lookupTimer = setTimeout(() => this.#lookUp(this.keyspace, this.#input.value), TYPING_PAUSE_MS);
  }

  // A key never changes its partition, so it is looked up once. Its replicas come from the ring.
  async #lookUp(keyspace, key) {
    const result = await getJson("/v1/admin/ring", { keyspace, key }).catch((error) => ({ error }));
    if (keyspace !== this.keyspace || key !== this.#input.value) return;
    this.#lookup = result;
    this.#drawSelection();
  }

  #hover(event) {
    const point = event && new DOMPoint(event.clientX, event.clientY).matrixTransform(this.#image.getScreenCTM().inverse());
    const partition = point && this.#shown?.drawing.partitionAt(point);
    if (partition === this.#hoveredPartition) return;
    this.#hoveredPartition = partition;
    this.#drawSelection();
  }

  // Marks and describes the partition under the pointer, or else the key's partition.
  #drawSelection() {
    if (!this.#shown) return;
    const { keyspace, partitions, nodes, unit, drawing } = this.#shown;
    const lookup = keyspace === this.keyspace ? this.#lookup : null;
    const number = this.#hoveredPartition ?? lookup?.partition;
    const partition = partitions[number];
    setContent(this.#marker, partition && drawing.drawMarker(number));
    if (!partition) {
      setContent(this.#selection, h("p", { class: "note" }, lookup?.error?.message ?? exceptions(partitions, nodes)));
      return;
    }
    const replica = ({ node_index, state }) => h("span", { class: "replica" }, stateSwatch(state), nodeLink(nodes[node_index]), ` ${STATES[state].label}`);
    setContent(this.#selection, h("b", {}, `${unit} ${number}`), partition.owners.map(replica));
  }
}
