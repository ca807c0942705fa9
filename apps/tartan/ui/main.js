// Connects the filters, the data and the views.

import { fetchExplanation, fetchNodes, fetchTraffic } from "./api.js";
import { explanation, overview, selection } from "./details.js";
import { byId, html, placeholder, update } from "./dom.js";
import { NO_FILTERS, hasFilters, periodOf, queryOf, readFilters, selectEdges, writeFilters } from "./filters.js";
import { belongsTo, flowTable } from "./flows.js";
import { clock, counted, partyName, serverName } from "./format.js";
import { focusedWorkload } from "./graph.js";
import { TrafficMap } from "./map.js";
import { nodeCards } from "./nodes.js";
import { Poller } from "./poller.js";
import { timeline } from "./timeline.js";

/** @import { Edge, Traffic } from "./api.js" */
/** @import { Filters } from "./filters.js" */

const TYPING_PAUSE_MS = 200;

let filters = readFilters();
let isPaused = false;
let typingTimer = 0;
/** True from a change of the filters until their answer arrives. */
let needsNewLayout = false;
const form = /** @type {HTMLFormElement} */ (byId("filters"));
const map = new TrafficMap(byId("map"));
/** @type {Poller<Traffic>} */
const traffic = new Poller(() => fetchTraffic(trafficQuery()), 2000, () => {
  if (needsNewLayout) map.reset();
  needsNewLayout = false;
  render();
});
const nodes = new Poller(fetchNodes, 3000, render);
const explained = new Poller(() => fetchExplanation(filters.selected.slice("edge:".length), periodOf(filters)), 10000, render);

const showsNodes = () => filters.view === "nodes";

/** @returns {Edge | undefined} */
const selectedEdge = () => traffic.data?.edges.find((edge) => `edge:${edge.id}` === filters.selected);

/** While an edge or a workload is selected, the table shows its connections. */
function trafficQuery() {
  const [query, edge] = [queryOf(filters), selectedEdge()];
  const pod = edge && [edge.source, edge.destination].find((end) => end.kind === "pod");
  if (edge) return { ...query, selection: { workload: pod ? partyName(pod) : null, port: edge.port, denied: edge.verdict === "denied" } };
  const workload = focusedWorkload(traffic.data?.edges ?? [], filters.selected);
  return workload === null ? query : { ...query, selection: { workload, port: null, denied: false } };
}

function poll() {
  const [shown, other] = showsNodes() ? [nodes, traffic] : [traffic, nodes];
  other.stop();
  if (document.hidden) shown.stop();
  else void shown.restart(!isPaused);
}

function explain() {
  explained.stop();
  [explained.data, explained.error] = [null, null];
  if (filters.selected.startsWith("edge:")) void explained.restart(false);
}

/** @param {Partial<Filters>} changes @param {boolean} [isNavigation] */
function change(changes, isNavigation = false) {
  writeFilters({ ...filters, ...changes }, isNavigation);
  follow();
}

/** Makes the page follow its URL. */
function follow() {
  const previous = filters;
  filters = readFilters();
  if (filters.selected !== previous.selected) explain();
  const focusOf = (/** @type {Filters} */ { selected }) => (selected.startsWith("box:") ? selected : "");
  // A group that opens has no room for its frame in the old layout.
  const mayOpenGroup = map.isCollapsed && (filters.namespace !== previous.namespace || filters.search !== previous.search);
  if (focusOf(filters) !== focusOf(previous) || mayOpenGroup) map.reset();
  if (JSON.stringify([queryOf(filters), filters.view]) !== JSON.stringify([queryOf(previous), previous.view])) {
    needsNewLayout = true;
    traffic.stop();
    clearTimeout(typingTimer);
    typingTimer = setTimeout(poll, filters.search === previous.search && filters.port === previous.port ? 0 : TYPING_PAUSE_MS);
  } else if (filters.selected !== previous.selected && !isPaused) {
    poll();
  }
  render();
}

function render() {
  const { data, error } = showsNodes() ? nodes : traffic;
  for (const button of document.querySelectorAll("[data-view]")) {
    button.setAttribute("aria-current", String((button.getAttribute("data-view") === "nodes") === showsNodes()));
  }
  [byId("traffic").hidden, byId("nodes").hidden] = [showsNodes(), !showsNodes()];
  const state = error ? "Disconnected" : isPaused ? "Paused" : data ? "Live" : "Loading";
  byId("state").className = state.toLowerCase();
  update(byId("state"), state);
  update(byId("pause"), isPaused ? "Resume" : "Pause");
  document.body.classList.toggle("stale", Boolean(error && data));
  const reach = showsNodes() || error ? null : traffic.data?.reach;
  update(
    byId("notices"),
    error && data && html("p", { class: "notice bad" }, html("strong", {}, "The data below is out of date. "), error.message),
    ...Object.entries(reach?.missing ?? {}).map(([node, reason]) =>
      html("p", { class: "notice bad" }, html("strong", {}, `Node ${node} does not answer, so some traffic is missing. `), reason),
    ),
    ...(reach?.warnings ?? []).map((warning) => html("p", { class: "notice" }, html("strong", {}, "Incomplete: "), warning)),
  );
  const waiting = () => (error ? placeholder("Cannot load the data", `${error.message} The page keeps trying.`) : placeholder("Loading…"));
  if (showsNodes()) {
    update(byId("nodes"), ...(nodes.data ? nodeCards(nodes.data) : [waiting()]));
    return;
  }
  renderFilters();
  if (traffic.data) {
    renderTraffic(traffic.data);
  } else {
    map.showMessage(waiting());
    update(byId("flows"), waiting());
  }
}

function renderFilters() {
  const ends = (traffic.data?.edges ?? []).flatMap((edge) => [edge.source.namespace, edge.destination.namespace]);
  const namespaces = [...new Set(["", filters.namespace, ...ends.filter((name) => name !== null)])].sort();
  for (const field of form.elements) {
    if (!(field instanceof HTMLInputElement || field instanceof HTMLSelectElement)) continue;
    const value = filters[/** @type {keyof Filters} */ (field.name)];
    if (field.name === "namespace") update(field, ...namespaces.map((name) => html("option", { "data-key": `option ${name}`, value: name }, name || "All namespaces")));
    if (field instanceof HTMLInputElement && field.type === "checkbox") field.checked = Boolean(value);
    // A port that is still being typed may be invalid.
    else if (field.value !== value && !(field.name === "port" && field === document.activeElement)) field.value = value;
  }
  byId("clear").hidden = !hasFilters(filters);
}

/** @param {Traffic} data */
function renderTraffic(data) {
  const { edges, hidden } = selectEdges(data.edges, filters);
  const empty = () =>
    hasFilters(filters)
      ? placeholder("No connection matches the filters", "Clear a filter, or choose a longer period.")
      : placeholder("No connections in this period", "Connections appear here a few seconds after a pod makes them.");
  if (edges.length > 0) map.show(edges, filters);
  else map.showMessage(empty());
  const seconds = Math.round((Date.parse(data.reach.until) - Date.parse(data.reach.since)) / 1000);
  const hiddenName = (/** @type {Edge} */ { routine, source }) => (routine === "dns" ? "DNS" : routine === "probe" ? "node probes" : source.workload);
  const notes = [
    edges.length > 0 && map.isCollapsed && !filters.namespace && "Each box is a group. Point at one to trace its traffic, or select it.",
    seconds < 60 && filters.period !== "1m" && `Only ${seconds} s of data so far.`,
    filters.selected.startsWith("box:") && "Showing only the neighbors of the selection. Esc shows all.",
    hidden.length > 0 && `Healthy traffic hidden: ${[...new Set(hidden.map(hiddenName))].sort().join(", ")}.`,
  ];
  update(byId("map-note"), notes.filter(Boolean).join(" "));
  const { since, nodes, missing, lost_events: lost } = data.reach;
  const reporting = `${nodes.length} of ${counted(nodes.length + Object.keys(missing).length, "node")} reporting`;
  update(byId("reach"), `Since ${clock(since)} local time · ${reporting} · ${lost ? counted(lost, "event") : "no events"} lost`);
  const edge = selectedEdge();
  const [heading, ...panel] = edge ? explanation(edge, explained.error ?? explained.data) : edgeLists(edges);
  update(byId("details"), heading, !edge && timeline(data.timeline), ...panel);
  const flows = data.flows.filter((flow) => !edge || belongsTo(flow, edge));
  const newest = data.has_more_flows ? `The newest ${flows.length} that match the filters` : "";
  update(byId("flows-note"), edge ? `Only ${partyName(edge.source)} → ${serverName(edge)}` : newest);
  const none = () => (edge ? placeholder("No single connections to show", "Older connections are kept only as sums.") : empty());
  update(byId("flows"), flows.length > 0 ? flowTable(flows, data.edges) : none());
}

/** @param {Edge[]} visible */
function edgeLists(visible) {
  const link = map.graph.links.find((link) => `link:${link.id}` === filters.selected);
  if (link) return selection([link.from, link.to].map((id) => map.graph.boxes.get(id)?.name).join(" → "), link.edges);
  const box = [...map.graph.boxes.values()].find((box) => `box:${box.id}` === filters.selected);
  return box ? selection(`Traffic of ${box.name}`, box.edges) : overview(visible);
}

/** Does what the `data-` attribute of an element asks for. @param {Element} target */
function activate(target) {
  const [selected, namespace, search, zoom, view, copy] = ["select", "namespace", "search", "zoom", "view", "copy"].map((name) =>
    target.closest(`[data-${name}]`)?.getAttribute(`data-${name}`),
  );
  if (typeof selected === "string") {
    change({ selected }, selected.startsWith("box:"));
    byId("details").scrollTop = 0;
    byId("details").focus();
  } else if (namespace) {
    change({ namespace, selected: "" }, true);
  } else if (search) {
    change({ search, selected: "" }, true);
  } else if (zoom) {
    map.zoomBy(zoom === "fit" ? null : Number(zoom));
  } else if (view) {
    change({ view }, true);
  } else if (copy) {
    navigator.clipboard.writeText(copy).then(() => update(target, "Copied"), () => update(target, "Cannot copy"));
  }
}

/** @param {string | null} theme Null follows the system. */
function setTheme(theme) {
  const isDark = theme ? theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  document.documentElement.dataset["theme"] = isDark ? "dark" : "light";
  update(byId("theme"), isDark ? "Light theme" : "Dark theme");
}

document.addEventListener("click", ({ target }) => target instanceof Element && activate(target));
document.addEventListener("keydown", (event) => {
  const { key, target } = event;
  if (key === "Escape") change({ selected: "" });
  if (key === "/" && !(target instanceof HTMLInputElement && target.type === "search")) {
    event.preventDefault();
    form.querySelector("input")?.focus();
  }
  if ((key === "Enter" || key === " ") && target instanceof SVGElement) {
    event.preventDefault();
    activate(target);
  }
});
form.addEventListener("submit", (event) => event.preventDefault());
form.addEventListener("input", () => change({ ...NO_FILTERS, ...Object.fromEntries(new FormData(form)) }));
byId("map").addEventListener("wheel", (event) => {
  if (!event.ctrlKey) return;
  event.preventDefault();
  map.zoomBy(event.deltaY < 0 ? 1.1 : 1 / 1.1);
}, { passive: false });
byId("clear").addEventListener("click", () => change({ ...NO_FILTERS, selected: "" }, true));
byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  if (isPaused) [traffic, nodes].forEach((poller) => poller.stop());
  else poll();
  render();
});
byId("theme").addEventListener("click", () => {
  const theme = document.documentElement.dataset["theme"] === "dark" ? "light" : "dark";
  localStorage.setItem("theme", theme);
  setTheme(theme);
});
for (const [source, type] of /** @type {const} */ ([[byId("rearrange"), "click"], [window, "resize"]])) {
  source.addEventListener(type, () => {
    map.reset();
    render();
  });
}
window.addEventListener("popstate", follow);
document.addEventListener("visibilitychange", () => isPaused || poll());
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => setTheme(localStorage.getItem("theme")));

setTheme(localStorage.getItem("theme"));
render();
explain();
poll();
