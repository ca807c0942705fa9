// Formats names and numbers.

/** @import { Decision, Edge, Party, ProxiedRequest } from "./api.js" */

/** @param {number} count @param {string} noun */
export const counted = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

/** @param {number | null} count */
export function bytes(count) {
  if (count === null) return "unknown";
  const power = Math.min(Math.floor(Math.log10(Math.max(count, 1)) / 3), 4);
  return power === 0 ? `${count} B` : `${(count / 1000 ** power).toFixed(1)} ${" kMGT"[power]}B`;
}

/** Returns the local time of day, with the date unless that is today. @param {string | number} time */
export function clock(time) {
  const date = new Date(time);
  const day = date.toDateString() === new Date().toDateString() ? "" : `${date.toLocaleDateString("sv")} `;
  return day + date.toLocaleTimeString("en-GB");
}

/** @param {number | null} number @param {string} protocol */
export const port = (number, protocol) => (number === null ? protocol : `${number}/${protocol}`);

/** @param {ProxiedRequest} request */
export const requestName = ({ method, path }) => (method ? `${method} ${path}` : "proxied");

/** @param {Party} party */
export function partyName(party) {
  if (party.kind === "pod") return `${party.namespace}/${party.workload}`;
  if (party.kind === "node") return `node ${party.node}`;
  return party.kind === "outside" ? party.name ?? "outside" : "unknown pod";
}

/** Names an edge's server. One outside that has no DNS name gets its address. @param {Edge} edge */
export function serverName({ destination, addresses: [first, ...others] }) {
  if (destination.kind !== "outside" || destination.name || !first) return partyName(destination);
  return others.length > 0 ? `${first} and others` : first;
}

/** @param {Edge} edge */
export const isCurrentDenial = (edge) => edge.verdict === "denied" && edge.ended === null;

/** @param {Edge} edge */
export const edgeName = (edge) =>
  `${partyName(edge.source)} to ${serverName(edge)}, ${port(edge.port, edge.protocol)}, ${edge.failure ?? edge.verdict}${edge.ended ? ` until ${clock(edge.ended)}` : ""}`;

/** Returns true if staged policies would deny traffic that works today. @param {Edge} edge */
export const isStagedDenial = (edge) => edge.is_needed && edge.staged_verdict === "denied";

/** @param {Decision} decision */
export function ruleName({ policy, rule, direction }) {
  if (policy === null) return "";
  return rule === null ? `no ${direction} rule matches` : `${direction} rule ${rule}`;
}
