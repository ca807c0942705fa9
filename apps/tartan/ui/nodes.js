// The view of the nodes: their conditions, and their paths to each other.

import { html, table } from "./dom.js";
import { counted } from "./format.js";

/** @import { ClusterNode, Nodes, Peer } from "./api.js" */

const COLUMNS = ["Path to", "Type", "Health", "Round trip", "Loss", "MTU", "Encryption"];
/** In a larger cluster, the paths of healthy nodes are folded. */
const MAX_UNFOLDED = 6;

/** @type {Record<string, [string, string]>} */
const HEALTH = {
  works: ["reachable", "good"],
  unknown: ["unknown", "doubtful"],
  "large-packets-lost": ["large packets lost", "bad"],
  "one-way": ["one way", "bad"],
  dead: ["unreachable", "bad"],
};
/** @type {Record<string, string>} */
const TONES = { healthy: "good", unhealthy: "bad" };

/** @param {Peer} peer */
function pathRow(peer) {
  const [health, tone] = HEALTH[peer.health] ?? [peer.health, "doubtful"];
  const number = (/** @type {string | false} */ text) => html("td", { class: "number" }, text || "–");
  const mtu = peer.path_mtu ?? peer.mtu;
  return html(
    "tr",
    {},
    html("td", {}, peer.node),
    html("td", {}, `${peer.path ?? "none"}${peer.via ? ` via ${peer.via}` : ""}`),
    html("td", { class: "wrap" }, html("span", { class: `chip ${tone}` }, health), peer.reason && html("span", { class: "detail" }, peer.reason)),
    number(peer.rtt_ms !== null && `${peer.rtt_ms.toFixed(2)} ms`),
    number(peer.loss !== null && `${Math.round(peer.loss * 100)} %`),
    number(mtu !== null && String(mtu)),
    html("td", {}, peer.sealed ? (peer.cipher ?? "encrypted") : "none"),
  );
}

/** @param {string} name @param {string} state @param {string} tone @param {string} facts */
const summary = (name, state, tone, facts) =>
  html("summary", { class: "card-head" }, html("h2", {}, name), html("span", { class: `chip ${tone}` }, state), html("span", { class: "muted" }, facts));

/** @param {ClusterNode} node @param {boolean} isSmall */
function nodeCard({ name, version, state, pods, conditions, peers }, isSmall) {
  const working = peers.filter((peer) => peer.health === "works").length;
  return html(
    "details",
    { class: "card node", "data-key": name, open: isSmall || state !== "healthy" },
    summary(name, state, TONES[state] ?? "doubtful", `${counted(pods, "pod")} · ${working} of ${counted(peers.length, "path")} working · version ${version}`),
    ...conditions.map(({ code, message }) => html("p", { class: "notice" }, html("strong", {}, code), ` ${message}`)),
    peers.length > 0 && table(COLUMNS, peers.map(pathRow), ["Round trip", "Loss", "MTU"]),
  );
}

/** Returns the cards of all nodes, those that need attention first. @param {Nodes} answer */
export function nodeCards({ nodes, missing }) {
  const silent = Object.entries(missing).map(([name, reason]) =>
    html("details", { class: "card node", "data-key": `missing ${name}`, open: true }, summary(name, "no answer", "bad", ""), html("p", { class: "notice bad" }, reason)),
  );
  const sorted = nodes.toSorted((one, other) => Number(one.state === "healthy") - Number(other.state === "healthy"));
  const healthy = nodes.filter((node) => node.state === "healthy").length;
  const overview = html("h2", {}, `${healthy} of ${counted(nodes.length + silent.length, "node")} healthy`);
  return [overview, ...silent, ...sorted.map((node) => nodeCard(node, nodes.length <= MAX_UNFOLDED))];
}
