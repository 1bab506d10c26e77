// Line charts of recent history.

import { card, dot, h, setContent, svg } from "./dom.js";
import { formatCount, formatLatency } from "./format.js";

// The node samples its load at this interval.
export const SAMPLE_SECONDS = 2;
const HEIGHT = 150;
const MARGIN = { top: 8, right: 14, bottom: 22, left: 52 };

// Returns four or fewer equal steps from 0 to at least `peak`. A step is 1, 2 or 5 times a power of 10.
function axisTicks(peak) {
  const magnitude = 10 ** Math.floor(Math.log10(peak / 4));
  const step = [1, 2, 5, 10].map((factor) => factor * magnitude).find((candidate) => candidate * 4 >= peak);
  return Array.from({ length: Math.ceil(peak / step) + 1 }, (_, index) => index * step);
}

function formatOffset(seconds) {
  if (seconds === 0) return "now";
  return seconds % 60 ? `−${seconds} s` : `−${seconds / 60} min`;
}

export class LineChart {
  #options;
  #history = [];
  // The horizontal position of the pointer, while it is over the chart.
  #pointerX = null;
  legend = h("span", { class: "legend" });
  plot = svg("svg", { class: "chart", height: HEIGHT, role: "img" });

  // `series` lists the label, color class and field of each line. The vertical axis reaches at least
  // `minPeak`. With `skipZeros`, a zero is drawn as a gap.
  constructor(options) {
    this.#options = options;
    this.title = options.title;
    this.plot.setAttribute("aria-label", options.title);
    this.plot.addEventListener("pointermove", (event) => {
      this.#pointerX = event.clientX - this.plot.getBoundingClientRect().left;
      this.#draw();
    });
    this.plot.addEventListener("pointerleave", () => {
      this.#pointerX = null;
      this.#draw();
    });
    // The chart is drawn at its real size instead of being scaled, which would distort its labels.
    new ResizeObserver(() => this.#draw()).observe(this.plot);
  }

  update(history) {
    this.#history = history;
    this.#draw();
  }

  #draw() {
    const { series, format, minPeak, skipZeros } = this.#options;
    const history = this.#history;
    const right = this.plot.clientWidth - MARGIN.right;
    const bottom = HEIGHT - MARGIN.bottom;
    if (right <= MARGIN.left) return;

    // The time axis grows with the history, so that a new cluster's chart is not mostly empty.
    const spanSeconds = Math.max(60, history.length * SAMPLE_SECONDS);
    const pixelsPerSecond = (right - MARGIN.left) / spanSeconds;
    const secondsAgo = (index) => (history.length - 1 - index) * SAMPLE_SECONDS;
    const x = (seconds) => Math.round(right - seconds * pixelsPerSecond);
    const ticks = axisTicks(Math.max(minPeak, ...series.flatMap(({ field }) => history.map((load) => load[field]))));
    const y = (value) => Number((bottom - ((bottom - MARGIN.top) * value) / ticks.at(-1)).toFixed(1));

    const valueAxis = ticks.map((tick) => [
      svg("line", { class: "grid", x1: MARGIN.left, x2: right, y1: y(tick), y2: y(tick) }),
      svg("text", { class: "value-tick", x: MARGIN.left - 8, y: y(tick) + 4 }, tick ? format(tick) : "0"),
    ]);
    const timeAxis = [];
    for (let seconds = 0; seconds <= spanSeconds; seconds += spanSeconds > 120 ? 60 : 30) {
      timeAxis.push(svg("text", { class: "time-tick", x: x(seconds), y: HEIGHT - 4 }, formatOffset(seconds)));
    }
    const lines = series.toReversed().map(({ field, color }) => {
      const isGap = (index) => !history[index] || (skipZeros && !history[index][field]);
      const segment = (load, index) =>
        isGap(index) ? "" : `${isGap(index - 1) ? "M" : "L"}${x(secondsAgo(index))} ${y(load[field])}`;
      const lonePoint = (load, index) => isGap(index - 1) && !isGap(index) && isGap(index + 1) &&
        svg("circle", { class: color, cx: x(secondsAgo(index)), cy: y(load[field]), r: 2.5 });
      return [svg("path", { class: `line ${color}`, d: history.map(segment).join("") }), history.map(lonePoint)];
    });

    // The legend shows the sample under the pointer, or else the newest one.
    let shown = history.length - 1;
    let cursor = null;
    if (this.#pointerX !== null && history.length) {
      const samplesAgo = Math.round((right - this.#pointerX) / pixelsPerSecond / SAMPLE_SECONDS);
      shown = Math.min(Math.max(shown - samplesAgo, 0), shown);
      const position = x(secondsAgo(shown));
      cursor = svg("line", { class: "cursor", x1: position, x2: position, y1: MARGIN.top, y2: bottom });
    }
    setContent(this.plot, valueAxis, timeAxis, lines, cursor);
    setContent(this.legend, series.map(({ label, color, field }) =>
      dot(color, label, h("b", {}, format(history[shown]?.[field] ?? 0)))));
  }
}

// Creates the charts of the request rate and the latency.
export function createLoadCharts() {
  const charts = [
    new LineChart({
      title: "Requests per second",
      format: formatCount,
      minPeak: 4,
      series: [
        { label: "reads", color: "color-0", field: "reads_per_second" },
        { label: "writes", color: "color-1", field: "writes_per_second" },
        { label: "errors", color: "error", field: "errors_per_second" },
      ],
    }),
    new LineChart({
      title: "Latency",
      format: formatLatency,
      minPeak: 1000,
      skipZeros: true,
      series: [
        { label: "p50", color: "color-3", field: "p50_us" },
        { label: "p99", color: "color-2", field: "p99_us" },
      ],
    }),
  ];
  return {
    elements: charts.map((chart) => card([chart.title, chart.legend], chart.plot)),
    update: (history) => charts.forEach((chart) => chart.update(history)),
  };
}
