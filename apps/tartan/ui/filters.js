// The page's filters, which are kept in its URL.

import { partyName } from "./format.js";

/** @import { Edge } from "./api.js" */

/** @type {Record<string, number | null>} */
const PERIODS_MS = { "1m": 60e3, "5m": 300e3, "1h": 3600e3, "24h": 86400e3, all: null };
const DNS_PORT = 53;

export const NO_FILTERS = { namespace: "", search: "", port: "", denied: "", dns: "" };
/** `selected` is `edge:`, `link:` or `box:`, followed by an ID. */
const DEFAULTS = { ...NO_FILTERS, period: "5m", view: "traffic", selected: "" };

/** @typedef {typeof DEFAULTS} Filters */

/** @returns {Filters} */
export function readFilters() {
  const query = new URLSearchParams(location.search);
  const entries = Object.entries(DEFAULTS).map(([name, value]) => [name, query.get(name) ?? value]);
  const filters = /** @type {Filters} */ (Object.fromEntries(entries));
  if (!Object.hasOwn(PERIODS_MS, filters.period)) filters.period = DEFAULTS.period;
  if (!/^\d+$/.test(filters.port) || Number(filters.port) > 65535) filters.port = "";
  return filters;
}

/** @param {Filters} filters @param {boolean} isNavigation Adds an entry to the browser's history. */
export function writeFilters(filters, isNavigation) {
  const url = new URL(location.href);
  for (const name of /** @type {(keyof Filters)[]} */ (Object.keys(DEFAULTS))) {
    if (filters[name] === DEFAULTS[name]) url.searchParams.delete(name);
    else url.searchParams.set(name, filters[name]);
  }
  if (isNavigation) history.pushState(null, "", url);
  else history.replaceState(null, "", url);
}

/** @param {Filters} filters */
export const hasFilters = (filters) => Boolean(filters.namespace || filters.search || filters.port || filters.denied);

/** @param {Filters} filters */
export const periodOf = (filters) => PERIODS_MS[filters.period] ?? null;

/** @param {Filters} filters */
const hidesDns = (filters) => !filters.dns && Number(filters.port) !== DNS_PORT;

/** Returns the query for the table of connections (`FlowQuery`). @param {Filters} filters */
export const queryOf = (filters) => ({
  period_ms: periodOf(filters),
  denied: Boolean(filters.denied),
  namespace: filters.namespace || null,
  text: filters.search.trim() || null,
  port: Number(filters.port) || null,
  without_dns: hidesDns(filters),
});

/**
 * Returns the edges to draw, and the number of DNS connections that are folded away. Denied DNS is never hidden.
 * @param {import("./api.js").Traffic} traffic
 * @param {Filters} filters
 */
export function selectEdges({ edges, flows }, filters) {
  const text = filters.search.trim();
  // An edge has no pod names or pod addresses, so a search for one finds its workload through the connections.
  const ends = flows.flatMap((flow) => [flow.source, flow.destination]).filter((end) => end.kind === "pod");
  const found = new Set(ends.filter((end) => `${end.namespace}/${end.pod} ${end.address}`.includes(text)).map(partyName));
  const hasText = (/** @type {Edge} */ edge) =>
    [edge.source, edge.destination].map(partyName).some((name) => name.includes(text) || found.has(name)) ||
    edge.addresses.some((address) => address.includes(text));
  const matching = edges.filter(
    (edge) =>
      (!filters.denied || edge.verdict === "denied") &&
      (!filters.namespace || [edge.source.namespace, edge.destination.namespace].includes(filters.namespace)) &&
      (!filters.port || edge.port === Number(filters.port)) &&
      hasText(edge),
  );
  const isFolded = (/** @type {Edge} */ edge) => hidesDns(filters) && edge.port === DNS_PORT && edge.verdict === "allowed";
  const folded = matching.filter(isFolded).reduce((sum, edge) => sum + edge.connections, 0);
  return { edges: matching.filter((edge) => !isFolded(edge)), folded };
}
