// The page of backup schedules and stored backups.

import { getJson } from "./api.js";
import { badge, card, errorMessage, h, pageHeader, pageUrl, placeholder, setContent, table } from "./dom.js";
import { formatAge, formatCount, formatDuration, formatSize, formatTime } from "./format.js";
import { taskCard } from "./overview.js";

// Every node lists the destination, which can be slow for a large bucket.
const LIST_TIMEOUT_MS = 120_000;

const failure = (label, error) => [badge("error", label), h("p", { class: "note long" }, error)];

function scheduleTable(schedules) {
  if (!schedules.length) {
    return placeholder("No backups are scheduled. See ", h("code", {}, "coterie backup schedule --help"), ".");
  }
  const lastResult = ({ error_message: error, last_success_ms }) => {
    if (error) return failure("failed", error);
    return last_success_ms === undefined ? badge("neutral", "pending") : badge("ok", "succeeded");
  };
  return table(schedules, {
    Destination: ({ destination }) => h("a", { class: "key", href: pageUrl("backups", { destination }) }, destination),
    "Last attempt": lastResult,
    "Last success": ({ last_success_ms }) => (last_success_ms === undefined ? "never" : formatAge(last_success_ms)),
    Keyspaces: ({ keyspaces }) => keyspaces.join(", ") || "all",
    ">Interval": ({ interval_ms }) => formatDuration(interval_ms),
    ">Keeps": ({ keep, keep_for_ms }) => (keep_for_ms ? `${formatDuration(keep_for_ms)}, at least ${keep}` : keep),
    ">Full backups": ({ full_every }) => (full_every > 1 ? `1 in ${full_every}` : "always"),
  });
}

function backupTable(backups) {
  if (!backups.length) return placeholder("This destination has no backups.");
  // An unreadable backup has only a name and an error.
  const ifReadable = (cell) => (backup) => (backup.cluster_id ? cell(backup) : null);
  const state = ({ error_message: error, completed_ms }) => {
    if (error) return failure(completed_ms === undefined ? "unreadable" : "broken", error);
    return completed_ms === undefined ? badge("warning", "incomplete") : badge("ok", "complete");
  };
  return table(backups.toSorted((a, b) => b.started_ms - a.started_ms), {
    Name: ({ name }) => h("span", { class: "key" }, name),
    State: state,
    Type: ifReadable(({ base }) => (base ? h("span", { title: `Builds on ${base}` }, "incremental") : "full")),
    Started: ifReadable(({ started_ms }) => h("time", {}, formatTime(started_ms))),
    Keyspaces: ifReadable(({ keyspaces }) => keyspaces.join(", ")),
    ">Duration": ifReadable(({ started_ms, completed_ms }) => completed_ms && formatDuration(Math.max(0, completed_ms - started_ms))),
    ">Rows": ifReadable(({ row_count }) => formatCount(row_count)),
    ">Size": ifReadable(({ bytes }) => formatSize(bytes)),
  });
}

export function createBackupsPage({ destination = "" }) {
  const tasks = h("div");
  const schedules = h("div", { id: "schedules" });
  const backups = h("div", { id: "backups" }, placeholder("Enter a destination to list its backups."));
  const input = h("input", { id: "destination", value: destination, required: "", "aria-label": "Destination", placeholder: "/mnt/backups or s3://bucket/prefix" });
  let listed = null;

  async function list(target) {
    listed = target;
    input.value = target;
    setContent(backups, placeholder("Listing…"));
    const content = await getJson("/v1/admin/backups", { destination: target }, { timeoutMs: LIST_TIMEOUT_MS })
      .then((body) => backupTable(body.backups), errorMessage);
    if (listed === target) setContent(backups, content);
  }

  function submit(event) {
    event.preventDefault();
    list(input.value.trim());
  }

  return {
    elements: [
      pageHeader("Backups", ["Create and restore backups with ", h("code", {}, "coterie backup"), " and ", h("code", {}, "coterie restore")]),
      tasks,
      card("Schedules", schedules),
      card("Stored backups", h("form", { class: "toolbar", onsubmit: submit }, input, h("button", { class: "primary" }, "List")), backups),
    ],
    async refresh(overview) {
      setContent(tasks, taskCard(overview.tasks.filter(({ kind }) => ["backup", "restore", "verify"].includes(kind))));
      const body = await getJson("/v1/admin/backup-schedules");
      setContent(schedules, scheduleTable(body.schedules));
      // A destination is listed once, because object stores charge for each request. Only a scheduled
      // one is listed without a click, so that a link cannot make the nodes access another location.
      const scheduled = body.schedules.find((schedule) => !destination || schedule.destination === destination);
      if (listed === null && scheduled) list(scheduled.destination);
    },
  };
}
