// The page of recent cluster events.

import { getJson } from "./api.js";
import { badge, h, pageHeader, placeholder, setContent } from "./dom.js";
import { formatAge, formatTime } from "./format.js";

const SEVERITY_TONES = { info: "neutral", warning: "warning", error: "error" };

export function eventList(events) {
  if (!events.length) return placeholder("No events.");
  const item = (event) => h("li", {},
    h("time", { title: formatAge(event.time_ms) }, formatTime(event.time_ms)),
    badge(SEVERITY_TONES[event.severity] ?? "neutral", event.kind.replace("_", " ")),
    h("span", { class: "text" }, event.text),
    h("span", { class: "note" }, `seen by ${event.observed_by.join(", ")}`));
  return h("ol", { class: "events" }, events.map(item));
}

export function createEventsPage() {
  let response = null;
  const missing = h("div");
  const list = h("div", { id: "events" });
  const search = h("input", { id: "event-filter", type: "search", placeholder: "Filter events", "aria-label": "Filter events", oninput: draw });
  const severity = h("select", { "aria-label": "Severity", onchange: draw },
    h("option", { value: "all" }, "All events"),
    h("option", { value: "problems" }, "Warnings and errors"));

  function draw() {
    if (!response) return;
    const matches = (event) => (severity.value === "all" || event.severity !== "info") &&
      `${event.kind.replace("_", " ")} ${event.text}`.toLowerCase().includes(search.value.toLowerCase());
    setContent(list, eventList(response.events.filter(matches)));
    setContent(missing, response.missing.length > 0 && h("p", { class: "banner warning" },
      `No response from ${response.missing.join(", ")}. Events that no other node observed are missing.`));
  }

  return {
    elements: [
      pageHeader("Events", "What the nodes have observed since they started, newest first"),
      missing,
      h("section", { class: "card" }, h("div", { class: "toolbar" }, search, severity), list),
    ],
    async refresh() {
      response = await getJson("/v1/admin/events");
      draw();
    },
  };
}
