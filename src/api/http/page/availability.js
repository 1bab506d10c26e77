// Shows whether each keyspace can be read and written, and which further failures the cluster tolerates.

import { badge, h, pageUrl, withCodeSpans } from "./dom.js";

const TONES = { available: "ok", partial: "warning", unavailable: "error" };

function keyspaceItem({ keyspace, read_state, write_state, partitions, readable, writable, reason, remedy }) {
  const verdict = (operation, state, partial) => badge(TONES[state], state === "partial" ? partial : `${operation} ${state}`);
  return h("li", {},
    h("a", { href: pageUrl("overview", { keyspace }), title: "Show its ring" }, keyspace),
    verdict("reads", read_state, `${readable} of ${partitions} readable`),
    verdict("writes", write_state, `${writable} of ${partitions} writable`),
    reason !== "" && h("p", {}, withCodeSpans(reason)),
    remedy !== "" && h("p", { class: "note" }, withCodeSpans(remedy)));
}

// Describes the further failures after which every partition still has a quorum.
function faultTolerance({ fault_tolerance: tolerance }) {
  if (!tolerance) return null;
  if (!tolerance.node_count) return `Losing one more node can interrupt ${tolerance.outages.map((outage) => outage.keyspace).join(", ")}.`;
  const nodes = tolerance.node_count === 1 ? "one node" : `${tolerance.node_count} nodes`;
  const critical = tolerance.zones
    .filter((loss) => loss.unavailable_partitions || loss.unavailable_shards || loss.loses_ca_key).map((loss) => loss.zone);
  const zones = critical.length ? `, but not of zone ${critical.join(" or ")}`
    : tolerance.zones.length ? ", or of any one zone" : "";
  const criticalRegions = tolerance.regions
    .filter((loss) => loss.unavailable_partitions || loss.unavailable_shards).map((loss) => loss.region);
  const withCaKey = tolerance.regions.find((loss) => loss.loses_ca_key);
  const caKey = withCaKey ? ` Only region ${withCaKey.region} has the CA key.` : "";
  const regions = criticalRegions.length ? ` Losing region ${criticalRegions.join(" or ")} makes keys unavailable.`
    : tolerance.regions.length && !withCaKey ? " It tolerates the loss of any one region." : "";
  return `The cluster tolerates the loss of any ${nodes}${zones}.${regions}${caKey}`;
}

export function availabilityList(overview) {
  // The list scrolls, so keyspaces with a problem come first.
  const keyspaces = overview.availability.toSorted((a, b) => Boolean(b.reason) - Boolean(a.reason));
  return [h("ul", { class: "availability" }, keyspaces.map(keyspaceItem)), h("p", { class: "note" }, faultTolerance(overview))];
}
