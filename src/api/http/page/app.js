// The entry point of the web console: login, navigation and polling.
//
// The pages are in overview.js (with ring-card.js, convergence.js and availability.js), node.js,
// keys.js (with value.js), events.js and backups.js. They use api.js for requests, dom.js and
// format.js for output, and chart.js and ring.js for drawings.
//
// A page is created from the parameters in the URL fragment and the user's identity. It has:
//   elements              its content
//   refresh(overview)     optional: called with each new response of /v1/admin/overview
//   navigate(parameters)  optional: handles new parameters, instead of the page being created again
//   selectedNode          optional: the ID of the member whose details /v1/admin/overview should include
//   selectedKeyspace      optional: the keyspace whose ring /v1/admin/overview should include

import { ApiError, getJson, hasToken, setToken } from "./api.js";
import { createBackupsPage } from "./backups.js";
import { badge, consoleUrl, dot, h, pageHeader, pageUrl, placeholder, setContent } from "./dom.js";
import { createEventsPage } from "./events.js";
import { formatDuration } from "./format.js";
import { createKeysPage } from "./keys.js";
import { createNodePage } from "./node.js";
import { HEALTH, createOverviewPage } from "./overview.js";

const POLL_INTERVAL_MS = 2000;
// The node waits one second for its peers, so a longer silence means that the node itself is stuck.
const OVERVIEW_TIMEOUT_MS = 5000;

const OBSERVE = { isHeldBy: (identity) => identity.may_observe, action: "observe the cluster" };
const ADMINISTER = { isHeldBy: (identity) => identity.may_administer, action: "administer the cluster" };

const PAGES = new Map([
  ["overview", { title: "Overview", create: createOverviewPage, permission: OBSERVE }],
  ["keys", { title: "Keys", create: createKeysPage }],
  ["events", { title: "Events", create: createEventsPage, permission: OBSERVE }],
  ["backups", { title: "Backups", create: createBackupsPage, permission: ADMINISTER }],
  ["node", { title: "Node", create: createNodePage, permission: OBSERVE, isUnlisted: true }],
]);

let identity = null; // The response of /v1/admin/whoami, or null before the user has logged in.
let current = null; // The name, parameters and instance of the page that is shown.
let latest = null; // The most recent overview, and when it was received.
let pollTimer = 0;
let pollNumber = 0; // Identifies the latest poll. The results of earlier ones are discarded.

const byId = (id) => document.getElementById(id);
const mayOpen = ({ permission }) => !permission || permission.isHeldBy(identity);

function parseLocation() {
  const [, name, query] = location.hash.match(/^#\/(\w*)\??(.*)$/) ?? [];
  const home = identity.may_observe ? "overview" : "keys";
  return { name: PAGES.has(name) ? name : home, parameters: Object.fromEntries(new URLSearchParams(query)) };
}

function showPage() {
  if (!identity) return;
  const { name, parameters } = parseLocation();
  if (current?.name === name && current.page.navigate) {
    current.page.navigate(parameters);
    if (current.page.refresh) poll();
    return;
  }
  const definition = PAGES.get(name);
  const page = mayOpen(definition)
    ? definition.create(parameters, identity)
    : { elements: [pageHeader(definition.title), placeholder(`User ${identity.name} may not ${definition.permission.action}.`)] };
  current = { name, parameters, page };
  byId("page").replaceChildren(...page.elements);
  scrollTo(0, 0);
  drawSidebar();
  poll();
}

function drawSidebar() {
  const health = latest && HEALTH[latest.overview.health];
  const pageLink = ([name, { title }]) => h("a", { href: pageUrl(name), "aria-current": name === current.name && "page" }, title);
  const nodeLink = ({ node_id, name, state }) =>
    h("a", { href: pageUrl("node", { id: node_id }), "aria-current": node_id === current.page.selectedNode && "page" },
      dot(state === "up" ? "ok" : "error", name, state !== "up" && h("span", { class: "note" }, state)));
  setContent(byId("cluster-state"), health && badge(health.tone, health.label));
  setContent(byId("pages"), identity && [...PAGES].filter(([, page]) => !page.isUnlisted && mayOpen(page)).map(pageLink));
  setContent(byId("node-links"), latest && [h("h2", {}, "Nodes"), latest.overview.nodes.map(nodeLink)]);
  setContent(byId("account"),
    Boolean(identity?.name) && h("span", { class: "grow" }, identity.name),
    identity && hasToken() && h("button", { id: "log-out" }, "Log out"));
  document.title = [health?.label, current && PAGES.get(current.name).title, "Coterie"].filter(Boolean).join(" · ");
}

// The same-origin policy prevents querying other nodes, so the message links to their consoles.
function showConnectionError(error) {
  const { reported_by: name = "This node", nodes = [] } = latest?.overview ?? {};
  const others = nodes.filter((node) => !node.is_self && node.client_address).map((node) => [" ", h("a", { href: consoleUrl(node) }, node.name)]);
  const problem = error instanceof ApiError ? `${name} reported an error: ${error.message}` : `${name} is not responding`;
  setContent(byId("connection-error"),
    h("p", { class: "headline" }, h("b", {}, problem)),
    h("p", {}, latest && `The data below is ${formatDuration(Date.now() - latest.receivedAt)} old. `, "Retrying."),
    others.length > 0 && h("p", {}, "Other nodes:", others));
  setContent(byId("cluster-state"), badge("error", "No response"));
  setConnected(false);
  document.title = "Not responding · Coterie";
}

function setConnected(isConnected) {
  byId("connection-error").hidden = isConnected;
  document.body.classList.toggle("disconnected", !isConnected);
}

// Removes everything that the previous user could see.
function clearSession() {
  pollNumber++;
  clearTimeout(pollTimer);
  identity = current = latest = null;
  byId("page").replaceChildren();
  setConnected(true);
  drawSidebar();
}

function showLogin(message) {
  setToken("");
  clearSession();
  setContent(byId("login-error"), message);
  byId("login").hidden = false;
  byId("token").focus();
}

// Identifies the user if necessary, refreshes the page, and schedules the next poll.
async function poll() {
  const number = ++pollNumber;
  const isSuperseded = () => number !== pollNumber;
  clearTimeout(pollTimer);
  try {
    if (!identity) {
      const response = await getJson("/v1/admin/whoami");
      if (isSuperseded()) return;
      identity = response;
      byId("login").hidden = true;
      setConnected(true);
      showPage();
      return;
    }
    if (!identity.may_observe) return;
    const selection = { node: current.page.selectedNode, keyspace: current.page.selectedKeyspace };
    const overview = await getJson("/v1/admin/overview", selection, { timeoutMs: OVERVIEW_TIMEOUT_MS });
    if (isSuperseded()) return;
    latest = { overview, receivedAt: Date.now() };
    drawSidebar();
    await current.page.refresh?.(overview);
    if (isSuperseded()) return;
    setConnected(true);
  } catch (error) {
    if (isSuperseded()) return;
    // Every denied request is written to the audit log, so stop polling until a token is entered.
    if ([401, 403].includes(error.status)) {
      showLogin(hasToken() || identity ? error.message : "This cluster requires authentication.");
      return;
    }
    showConnectionError(error);
  }
  // A hidden tab causes no load. It resumes when it becomes visible.
  if (!document.hidden) pollTimer = setTimeout(poll, POLL_INTERVAL_MS);
}

byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  const token = byId("token").value.trim();
  byId("token").value = "";
  // The browser would refuse to send other characters in a header.
  if (!/^[!-~]+$/.test(token)) {
    showLogin("A token consists of ASCII characters without spaces.");
    return;
  }
  clearSession();
  setToken(token);
  poll();
});
byId("account").addEventListener("click", (event) => {
  if (event.target.id === "log-out") showLogin("You are logged out.");
});
addEventListener("hashchange", showPage);
document.addEventListener("visibilitychange", () => {
  if (!document.hidden && byId("login").hidden) poll();
});
poll();
