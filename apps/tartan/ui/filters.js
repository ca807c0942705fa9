// The page's filters, which are kept in its URL.

import { isStagedDenial } from "./format.js";
import { touches } from "./graph.js";

/** @import { Edge } from "./api.js" */

/** @type {Record<string, number | null>} */
const PERIODS_MS = { "1m": 60e3, "5m": 300e3, "1h": 3600e3, "24h": 86400e3, all: null };
const DNS_PORT = 53;

export const NO_FILTERS = { namespace: "", search: "", port: "", denied: "", failed: "", dns: "", monitoring: "" };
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
export const hasFilters = (filters) => Boolean(filters.namespace || filters.search || filters.port || filters.denied || filters.failed);

/** @param {Filters} filters */
export const periodOf = (filters) => PERIODS_MS[filters.period] ?? null;

/** @param {Filters} filters */
const hidesDns = (filters) => !filters.dns && Number(filters.port) !== DNS_PORT;

/** Returns the filters for `tartan ui` (`Filters` in data.rs). @param {Filters} filters */
export const queryOf = (filters) => ({
  period_ms: periodOf(filters),
  denied: Boolean(filters.denied),
  failed: Boolean(filters.failed),
  namespace: filters.namespace || null,
  search: filters.search.trim(),
  port: Number(filters.port) || null,
  without_dns: hidesDns(filters),
  without_node_probes: !filters.monitoring,
  without_hubs: !filters.monitoring && !isSought(filters),
});

/** A search that does not only exclude may be for a client that is otherwise hidden. @param {Filters} filters */
const isSought = (filters) => filters.search.split(/\s+/).some((word) => /^[^-!]/.test(word));

/**
 * Returns the edges to draw, and those that are hidden as routine. Traffic with a problem is never hidden.
 * @param {Edge[]} edges
 * @param {Filters} filters
 */
export function selectEdges(edges, filters) {
  const { without_dns: dns, without_node_probes: probe, without_hubs: hub } = queryOf(filters);
  const focus = filters.selected.startsWith("box:") ? filters.selected.slice("box:".length) : null;
  const hides = { dns, probe, hub: hub && focus === null };
  const isHidden = (/** @type {Edge} */ edge) =>
    edge.routine !== null && hides[edge.routine] && edge.verdict === "allowed" && !edge.failure && !isStagedDenial(edge);
  const matching = edges.filter((edge) => edge.is_match && (focus === null || touches(edge, focus)));
  return { edges: matching.filter((edge) => !isHidden(edge)), hidden: matching.filter(isHidden) };
}
