// Turns edges into the boxes, groups and links of the map.

import { counted, port } from "./format.js";

/** @import { Edge, Party } from "./api.js" */

/** With more workloads or namespaces than this, the namespaces collapse. */
const MAX_BOXES = 36;
const MAX_GROUPS = 6;

/**
 * A workload, or a whole collapsed group.
 * @typedef {object} Box
 * @property {string} id
 * @property {string} name
 * @property {string} group The ID of its group.
 * @property {string} groupName
 * @property {string | null} namespace
 * @property {boolean} isCollapsed
 * @property {Set<string>} members The workloads that it stands for.
 * @property {Edge[]} edges
 */

/**
 * The edges from one box to another that have the same verdict.
 * @typedef {{id: string, from: string, to: string, isDenied: boolean, edges: Edge[]}} Link
 * @typedef {{boxes: Map<string, Box>, links: Link[]}} Graph
 */

/** @param {Party} party @param {boolean} isClient */
function identify(party, isClient) {
  if (party.kind === "pod") return { group: `namespace ${party.namespace}`, groupName: party.namespace ?? "", name: party.workload ?? "" };
  // Separate groups for clients and servers keep the traffic flowing from left to right.
  const role = isClient ? "clients" : "servers";
  if (party.kind === "node") return { group: `node ${role}`, groupName: "Nodes", name: party.node ?? "" };
  if (party.kind === "outside") return { group: `outside ${role}`, groupName: "Outside", name: `external ${role}` };
  return { group: `unknown ${role}`, groupName: "Unknown", name: "unknown pods" };
}

/** @param {Edge[]} edges */
export function needsCollapsing(edges) {
  const ends = edges.flatMap((edge) => [identify(edge.source, true), identify(edge.destination, false)]);
  const boxes = new Set(ends.map((end) => `${end.group}/${end.name}`));
  return boxes.size > MAX_BOXES || new Set(ends.map((end) => end.group)).size > MAX_GROUPS;
}

/**
 * @param {Edge[]} edges
 * @param {(namespace: string | null) => boolean} isExpanded
 * @returns {Graph}
 */
export function buildGraph(edges, isExpanded) {
  /** @type {Map<string, Box>} */
  const boxes = new Map();
  /** @type {Map<string, Link>} */
  const links = new Map();
  /** @param {Edge} edge @param {Party} party @param {boolean} isClient */
  const addTo = (edge, party, isClient) => {
    const { group, groupName, name } = identify(party, isClient);
    const isCollapsed = !isExpanded(party.namespace);
    const id = isCollapsed ? group : `${group}/${name}`;
    const { namespace } = party;
    /** @type {Box} */
    const box = boxes.get(id) ?? { id, name: isCollapsed ? groupName : name, group, groupName, namespace, isCollapsed, members: new Set(), edges: [] };
    box.members.add(name);
    if (box.edges.at(-1) !== edge) box.edges.push(edge);
    boxes.set(id, box);
    return box;
  };
  for (const edge of edges) {
    const [from, to] = [addTo(edge, edge.source, true), addTo(edge, edge.destination, false)];
    if (from === to && from.isCollapsed) continue;
    const id = `${from.id} > ${to.id} ${edge.verdict}`;
    /** @type {Link} */
    const link = links.get(id) ?? { id, from: from.id, to: to.id, isDenied: edge.verdict === "denied", edges: [] };
    link.edges.push(edge);
    links.set(id, link);
  }
  return { boxes, links: [...links.values()] };
}

/** @param {Link} link */
export const isDeniedAtSource = (link) => link.edges.every((edge) => edge.direction === "egress");

/** Returns the number of edges that a group's own policies deny. @param {Box} box */
export function deniedBy(box) {
  const denying = (/** @type {Edge} */ edge) => (edge.direction === "egress" ? identify(edge.source, true) : identify(edge.destination, false));
  return box.edges.filter((edge) => edge.verdict === "denied" && denying(edge).group === box.group).length;
}

/** Returns the second line of a box: its denials, its size, or the ports that it serves. @param {Box} box */
export function subtitle(box) {
  const denied = box.isCollapsed ? box.edges.filter((edge) => edge.verdict === "denied").length : 0;
  if (denied > 0) return deniedBy(box) > 0 ? `blocks ${counted(deniedBy(box), "flow")}` : `${counted(denied, "flow")} blocked`;
  if (box.isCollapsed) return box.namespace === null ? [...box.members].join(", ") : counted(box.members.size, "workload");
  const served = box.edges.filter((edge) => {
    const { group, name } = identify(edge.destination, false);
    return `${group}/${name}` === box.id;
  });
  const ports = [...new Set(served.map((edge) => port(edge.port, edge.protocol)))];
  return ports.length > 2 ? counted(ports.length, "port") : ports.join(", ");
}
