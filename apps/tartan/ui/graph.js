// Turns edges into the boxes, groups and links of the map.

import { counted, isCurrentDenial, partyName, port } from "./format.js";

/** @import { Edge } from "./api.js" */

/** With more workloads or groups of pods than this, the groups collapse. */
const MAX_BOXES = 60;
const MAX_GROUPS = 6;
const PROJECT = "com.docker.compose.project";
const SERVICE = "com.docker.compose.service";

/**
 * A workload, or a whole collapsed group.
 * @typedef {object} Box
 * @property {string} id
 * @property {string} name
 * @property {string} group The ID of its group.
 * @property {string} groupName
 * @property {string | null} namespace
 * @property {string | null} search The search that selects its group, if that is a Compose project.
 * @property {boolean} isCollapsed
 * @property {Set<string>} members The workloads that it stands for.
 * @property {Edge[]} edges
 */

/**
 * The edges from one box to another that have the same verdict.
 * @typedef {{id: string, from: string, to: string, isDenied: boolean, edges: Edge[]}} Link
 * @typedef {{boxes: Map<string, Box>, links: Link[]}} Graph
 * @typedef {{group: string, groupName: string, name: string, namespace: string | null, search: string | null}} Place
 */

/** @param {Edge} edge @param {boolean} isClient @returns {Place} */
function identify(edge, isClient) {
  const { kind, namespace, workload, node, labels, name: dnsName } = isClient ? edge.source : edge.destination;
  const [project, service] = [labels[PROJECT], labels[SERVICE]];
  if (project && service) return { group: `project ${project}`, groupName: project, name: service, namespace, search: `${PROJECT}=${project}` };
  const place = (/** @type {string} */ group, /** @type {string} */ groupName, /** @type {string} */ name) => ({ group, groupName, name, namespace, search: null });
  const isRemoved = edge.is_removed[isClient ? 0 : 1];
  if (kind === "pod") return place(`namespace ${namespace}`, namespace ?? "", isRemoved ? "removed containers" : workload ?? "");
  // Separate groups for clients and servers keep the traffic flowing from left to right.
  const role = isClient ? "clients" : "servers";
  if (kind === "node") return place(`node ${role}`, `Node ${role}`, node ?? "");
  // Visitors share one box, because their addresses keep changing.
  const address = !isClient && edge.addresses.length === 1 ? edge.addresses[0] : null;
  if (kind === "outside") return place(`outside ${role}`, `External ${role}`, dnsName ?? address ?? "outside");
  return place(`unknown ${role}`, `Unknown ${role}`, "unknown pods");
}

/** @param {Edge} edge */
const placesOf = (edge) => [identify(edge, true), identify(edge, false)];

/** Returns true if an end of the edge is in a box. @param {Edge} edge @param {string} id */
export const touches = (edge, id) => placesOf(edge).some(({ group, name }) => id === `${group}/${name}` || id === group);

/** Returns `NAMESPACE/NAME` if the selection is the box of one workload. @param {Edge[]} edges @param {string} selected */
export function focusedWorkload(edges, selected) {
  for (const edge of selected.startsWith("box:") ? edges : []) {
    const end = placesOf(edge).findIndex(({ group, name }) => selected === `box:${group}/${name}`);
    const party = [edge.source, edge.destination][end];
    if (party?.kind === "pod" && !edge.is_removed[end]) return partyName(party);
  }
  return null;
}

/** @param {Edge[]} edges */
export function needsCollapsing(edges) {
  const pods = edges.flatMap(placesOf).filter((place) => place.namespace !== null);
  const [boxes, groups] = [new Set(pods.map((pod) => `${pod.group}/${pod.name}`)), new Set(pods.map((pod) => pod.group))];
  return groups.size > MAX_GROUPS || (groups.size > 1 && boxes.size > MAX_BOXES);
}

/**
 * @param {Edge[]} edges
 * @param {(place: Place) => boolean} isExpanded
 * @returns {Graph}
 */
export function buildGraph(edges, isExpanded) {
  /** @type {Map<string, Box>} */
  const boxes = new Map();
  /** @type {Map<string, Link>} */
  const links = new Map();
  /** @param {Edge} edge @param {boolean} isClient */
  const addTo = (edge, isClient) => {
    const place = identify(edge, isClient);
    const { group, groupName, name, namespace, search } = place;
    const isCollapsed = !isExpanded(place);
    const id = isCollapsed ? group : `${group}/${name}`;
    /** @type {Box} */
    const box = boxes.get(id) ?? { id, name: isCollapsed ? groupName : name, group, groupName, namespace, search, isCollapsed, members: new Set(), edges: [] };
    box.members.add(name);
    if (box.edges.at(-1) !== edge) box.edges.push(edge);
    boxes.set(id, box);
    return box;
  };
  for (const edge of edges) {
    const [from, to] = [addTo(edge, true), addTo(edge, false)];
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

/** @param {Link} link */
export const isFailing = (link) => link.edges.some((edge) => edge.failure !== null);

/** Returns the edges whose server is in a box. @param {Box} box */
export const servedBy = (box) =>
  box.edges.filter((edge) => {
    const { group, name } = identify(edge, false);
    return (box.isCollapsed ? group : `${group}/${name}`) === box.id;
  });

/** Returns the number of edges that a group's own policies deny. @param {Box} box */
export function deniedBy(box) {
  const denying = (/** @type {Edge} */ edge) => identify(edge, edge.direction === "egress");
  return box.edges.filter((edge) => isCurrentDenial(edge) && denying(edge).group === box.group).length;
}

/** Returns the second line of a box: its denials, its size, or the ports that it serves. @param {Box} box */
export function subtitle(box) {
  const failing = servedBy(box).find((edge) => edge.failure !== null);
  if (failing) return `${failing.port ?? failing.protocol} ${failing.failure?.startsWith("refused") ? "refused" : "no answer"}`;
  const denied = box.isCollapsed ? box.edges.filter(isCurrentDenial).length : 0;
  if (denied > 0) return deniedBy(box) > 0 ? `blocks ${counted(deniedBy(box), "flow")}` : `${counted(denied, "flow")} blocked`;
  if (box.isCollapsed) return box.namespace === null ? [...box.members].join(", ") : counted(box.members.size, "workload");
  const ports = [...new Set(servedBy(box).map((edge) => port(edge.port, edge.protocol)))];
  return ports.length > 2 ? counted(ports.length, "port") : ports.join(", ");
}
