// The table of connections below the map.

import { verdictChip } from "./details.js";
import { html, table } from "./dom.js";
import { bytes, clock, partyName, port, requestName, ruleName } from "./format.js";

/** @import { Edge, End, Flow, ProxiedRequest } from "./api.js" */

const COLUMNS = ["Started", "Source", "Destination", "Port", "Result", "Policy", "Sent", "Received", "State", "Path"];

/** @param {(Edge | Flow) & {request?: ProxiedRequest}} traffic @param {number | null} port */
const keyOf = ({ source, destination, protocol, verdict, request }, port) => [partyName(source), partyName(destination), destination.lookup_expired, "requests" in destination || request !== undefined, protocol, port, verdict].join(" ");

/** @param {Flow} flow @param {Edge} edge */
export const belongsTo = (flow, edge) => keyOf(flow, flow.destination.port) === keyOf(edge, edge.port);

/** @param {string} main @param {string} detail */
const twoLines = (main, detail) =>
  html("td", { title: `${main}\n${detail}` }, html("span", { class: "main" }, main), html("span", { class: "detail" }, detail));

/** @param {End} end */
function endCell(end) {
  const name = end.pod === null ? partyName(end) : `${end.namespace}/${end.pod}`;
  const place = end.kind === "pod" && end.node ? ` on ${end.node}` : "";
  return twoLines(name, `${end.address}${place}${end.service ? ` via ${end.service}` : ""}`);
}

/** @param {Flow} flow */
function pathOf({ path, source, destination, verdict }) {
  if (verdict === "denied") return "–";
  return path ?? (source.node !== null && source.node === destination.node ? "same node" : "–");
}

/** @param {Flow[]} flows @param {Edge[]} edges */
export function flowTable(flows, edges) {
  const ids = new Map(edges.map((edge) => [keyOf(edge, edge.port), edge.id]));
  const row = (/** @type {Flow} */ flow) => {
    const id = ids.get(keyOf(flow, flow.destination.port));
    const verdict = verdictChip(flow.outcome === null || flow.outcome === "established" ? flow.verdict : flow.outcome);
    const isStaged = flow.verdict === "allowed" && flow.staged_verdict === "denied";
    const isDenied = flow.verdict === "denied";
    return html(
      "tr",
      { class: flow.verdict },
      html("td", { title: flow.start }, flow.start === null ? "earlier" : clock(flow.start)),
      endCell(flow.source),
      endCell(flow.destination),
      flow.request ? twoLines(port(flow.destination.port, flow.protocol), requestName(flow.request)) : html("td", {}, port(flow.destination.port, flow.protocol)),
      html("td", {}, id === undefined ? verdict : html("button", { type: "button", class: "plain", title: "Explain", "data-select": `edge:${id}` }, verdict, isDenied && html("span", { class: "why" }, " Why?")), isStaged && html("span", { class: "detail staged" }, "staged: denied")),
      flow.policy === null ? html("td", { class: "muted" }, flow.policy_known ? "no policy applies" : "unknown") : twoLines(flow.policy, ruleName(flow)),
      html("td", { class: "number" }, bytes(flow.bytes_sent)),
      html("td", { class: "number" }, bytes(flow.bytes_received)),
      html("td", {}, flow.request ? "asked" : flow.end === null ? "open" : isDenied ? "dropped" : "closed"),
      html("td", {}, pathOf(flow)),
    );
  };
  return table(COLUMNS, flows.map(row), ["Sent", "Received"]);
}
