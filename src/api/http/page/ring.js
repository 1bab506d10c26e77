// Draws the partitions of one keyspace clockwise in hash order, starting at the top.
//
// The outer band shows the state of each partition, and the tracks inside it show its replicas. The
// node determines all states. Each state has its own shape, so color is never needed to read it.

import { svg } from "./dom.js";

// The number of `color-N` classes in the stylesheet.
const COLOR_COUNT = 8;
// More tracks are too thin for a label. A keyspace on more nodes gets a track per replica instead.
const MAX_LABELED_TRACKS = 6;
const MAX_LABEL_LENGTH = 9;
// More partitions are too narrow to be drawn apart, so equal neighbors become one arc.
const MAX_SEPARATE_PARTITIONS = 256;

// Angles are fractions of a turn. The opening at the top holds the labels of the tracks.
const OPENING = 0.09;
const PARTITION_GAP_SHARE = 0.13;
const MAX_PARTITION_GAP = 0.003;
const STATE_BAND = { inner: 181, outer: 195 };
const TRACK_AREA = { inner: 92, outer: 174 };
const MAX_TRACK_WIDTH = 24;
const TRACK_GAP = 3;
const MARKER_RADIUS = 211;

export const VIEW_BOX = "-226 -214 452 436";

// `stripes` are the parts of a band's width that a state fills, from the inside out. Unlike hatching,
// they remain distinct in a partition that is only two pixels wide.
export const STATES = {
  in_sync: { label: "in sync", stripes: [[0, 1]] },
  behind: { label: "behind", stripes: [[0, 0.55]] },
  moving: { label: "moving", stripes: [[0, 0.18], [0.41, 0.59], [0.82, 1]] },
  unavailable: { label: "unavailable", stripes: [[0, 0.42], [0.58, 1]] },
};

// Returns the color class of a node. Gray is reserved for nodes that are not up.
export function nodeColor(node, nodes) {
  return node.state === "up" ? `color-${nodes.indexOf(node) % COLOR_COUNT}` : "neutral";
}

export function stateSwatch(state) {
  const stripe = ([from, to]) => svg("rect", { class: `state ${state}`, y: 1 - to, width: 1, height: to - from });
  return svg("svg", { class: "swatch ok", viewBox: "0 0 1 1", "aria-hidden": "true" }, STATES[state].stripes.map(stripe));
}

// Names usually differ at their end.
export const shorten = (text, length) => (text.length > length ? `…${text.slice(1 - length)}` : text);

function pointAt(radius, angle) {
  const round = (value) => Number(value.toFixed(1));
  return { x: round(radius * Math.sin(2 * Math.PI * angle)), y: round(-radius * Math.cos(2 * Math.PI * angle)) };
}

// Returns the outline of the part of a band between two angles.
function sector({ inner, outer }, start, end) {
  const corner = (radius, angle) => Object.values(pointAt(radius, angle)).join(" ");
  const largeArc = Number(end - start > 0.5);
  return `M${corner(outer, start)}A${outer} ${outer} 0 ${largeArc} 1 ${corner(outer, end)}` +
    `L${corner(inner, end)}A${inner} ${inner} 0 ${largeArc} 0 ${corner(inner, start)}z`;
}

// Returns the tracks from the outside in. `replicaOf` selects a track's replica of a partition.
function chooseTracks(partitions, nodes) {
  const holders = new Set(partitions.flatMap(({ owners }) => owners.map(({ node_index }) => node_index)));
  if (holders.size <= MAX_LABELED_TRACKS) {
    return [...holders].sort((a, b) => a - b).map((index) => ({
      label: nodes[index].name,
      color: nodeColor(nodes[index], nodes),
      replicaOf: ({ owners }) => owners.find(({ node_index }) => node_index === index),
    }));
  }
  const count = partitions.reduce((most, { owners }) => Math.max(most, owners.length), 0);
  return Array.from({ length: count }, (_, position) => ({
    label: `replica ${position + 1}`,
    color: "color-0",
    replicaOf: ({ owners }) => owners[position],
  }));
}

// The geometry of one response's ring. The replicas refer to `nodes` by index.
export class RingDrawing {
  #partitions;
  #tracks;

  constructor(partitions, nodes) {
    const tracks = chooseTracks(partitions, nodes);
    const width = Math.min(MAX_TRACK_WIDTH, (TRACK_AREA.outer - TRACK_AREA.inner) / tracks.length);
    const gap = Math.min(TRACK_GAP, width / 5);
    this.#partitions = partitions;
    this.#tracks = tracks.map((track, index) => {
      const outer = TRACK_AREA.outer - index * width;
      return { ...track, outer, inner: outer - width + gap, middle: outer - (width - gap) / 2 };
    });
  }

  // Returns the angle at which a partition starts.
  #angleOf(number) {
    return OPENING / 2 + ((1 - OPENING) * number) / this.#partitions.length;
  }

  // Returns the number of the partition at a point of the view box, or null if there is none.
  partitionAt({ x, y }) {
    const radius = Math.hypot(x, y);
    const angle = (Math.atan2(x, -y) / (2 * Math.PI) + 1) % 1;
    const number = Math.floor(((angle - OPENING / 2) / (1 - OPENING)) * this.#partitions.length);
    return radius >= TRACK_AREA.inner && radius <= STATE_BAND.outer && this.#partitions[number] ? number : null;
  }

  // Returns the outline of the partitions that are in `state`, given the `states` of all. One path for
  // all of them keeps the document small, even with 32,768 partitions.
  #outline(band, states, state) {
    const radius = (fraction) => Number((band.inner + fraction * (band.outer - band.inner)).toFixed(1));
    const stripes = STATES[state].stripes.map(([from, to]) => ({ inner: radius(from), outer: radius(to) }));
    const isSeparate = states.length <= MAX_SEPARATE_PARTITIONS;
    const inset = isSeparate ? Math.min(MAX_PARTITION_GAP, PARTITION_GAP_SHARE / states.length) / 2 : 0;
    let outline = "";
    let first = 0;
    states.forEach((current, number) => {
      if (!isSeparate && states[number + 1] === current) return;
      if (current === state) {
        for (const stripe of stripes) outline += sector(stripe, this.#angleOf(first) + inset, this.#angleOf(number + 1) - inset);
      }
      first = number + 1;
    });
    return outline;
  }

  // Draws a band. `states` has an entry for each partition, which is undefined where the band is empty.
  #drawBand(band, states) {
    const present = Object.keys(STATES).filter((state) => states.includes(state));
    const density = states.length > MAX_SEPARATE_PARTITIONS ? " dense" : "";
    return [
      svg("path", { class: "track", d: sector(band, this.#angleOf(0), this.#angleOf(states.length)) }),
      present.map((state) => svg("path", { class: `state ${state}${density}`, d: this.#outline(band, states, state) })),
    ];
  }

  #drawTrack(track) {
    return svg("g", { class: track.color, "data-track": track.label },
      this.#drawBand(track, this.#partitions.map((partition) => track.replicaOf(partition)?.state)),
      this.#tracks.length <= MAX_LABELED_TRACKS &&
        svg("text", { class: "track-label", y: -track.middle + 2 }, shorten(track.label, MAX_LABEL_LENGTH)));
  }

  // `unit` is "partition" or "shard".
  draw(unit) {
    return [
      svg("g", { id: "partitions", class: "ok" },
        this.#drawBand(STATE_BAND, this.#partitions.map(({ state }) => state)),
        svg("text", { y: -(STATE_BAND.inner + STATE_BAND.outer) / 2 + 2 }, `${unit}s →`)),
      this.#tracks.map((track) => this.#drawTrack(track)),
    ];
  }

  // Draws a needle through a partition, with a dot on each of its replicas.
  drawMarker(number) {
    const angle = this.#angleOf(number + 0.5);
    const from = pointAt(this.#tracks.at(-1)?.inner ?? STATE_BAND.inner, angle);
    const tip = pointAt(MARKER_RADIUS, angle);
    const needle = `M${from.x} ${from.y}L${tip.x} ${tip.y}`;
    const tagWidth = 12 + 7 * String(number).length;
    const replicaDot = (track) => {
      const { x, y } = pointAt(track.middle, angle);
      return svg("circle", { cx: x, cy: y, r: 4.5 });
    };
    return [
      svg("path", { class: "halo", d: needle }),
      svg("path", { d: needle }),
      this.#tracks.filter((track) => track.replicaOf(this.#partitions[number])).map(replicaDot),
      svg("rect", { x: tip.x - tagWidth / 2, y: tip.y - 9, width: tagWidth, height: 18, rx: 9 }),
      svg("text", tip, number),
    ];
  }
}
