// The requests to `tartan ui`, and the types of its answers (apps/tartan/src/commands/ui/data.rs).

/**
 * @typedef {"pod" | "unknown-pod" | "node" | "outside"} Kind
 * @typedef {{kind: Kind, namespace: string | null, workload: string | null, node: string | null, name?: string | null, lookup_expired?: boolean}} Party
 * @typedef {{method: string, path: string}} ProxiedRequest
 * @typedef {Party & {labels: Record<string, string>, requests?: ProxiedRequest[]}} Workload
 * @typedef {Party & {address: string, port: number | null, pod: string | null, service?: string | null}} End
 */

/**
 * @typedef {object} Decision
 * @property {"allowed" | "denied"} verdict
 * @property {string | null} policy
 * @property {string | null} policy_kind
 * @property {"ingress" | "egress" | null} direction
 * @property {number | null} rule
 * @property {"allowed" | "denied" | null} staged_verdict
 */

/**
 * All connections from one workload to one port of another.
 * @typedef {Decision & {
 *   id: string, source: Workload, destination: Workload, protocol: string, port: number | null, addresses: string[],
 *   connections: number, bytes_sent: number, bytes_received: number, first: string, last: string,
 *   refused: number, unanswered: number, last_failure: string | null, failure: string | null,
 *   is_match: boolean, is_needed: boolean, is_removed: [boolean, boolean], routine: "dns" | "probe" | "hub" | null, ended: number | null,
 * }} Edge
 */

/**
 * One connection.
 * @typedef {Decision & {
 *   start: string | null, end: string | null, protocol: string, source: End, destination: End,
 *   policy_known: boolean, bytes_sent: number | null, bytes_received: number | null, path: string | null,
 *   outcome: "established" | "refused" | "unanswered" | null, request?: ProxiedRequest,
 * }} Flow
 */

/**
 * @typedef {{since: string, until: string, nodes: string[], lost_events: number, warnings: string[], missing: Record<string, string>}} LogCoverage
 * @typedef {{edges: Edge[], flows: Flow[], has_more_flows: boolean, reach: LogCoverage, timeline: Timeline | null}} Traffic
 * @typedef {{time: number, objects: string[], more: number}} PolicyChange
 * @typedef {{start: number, step: number, bars: number[], complete_since: number, changes: PolicyChange[], missing: string[]}} Timeline
 */

/**
 * @typedef {{kind: string, namespace: string | null, name: string, index: number | null}} Rule
 * @typedef {{direction: string, verdict: string, rule: Rule, mismatch: string | null, closeness: number}} Step
 * @typedef {{verdict: "allow" | "deny", reason: string, direction: string | null, rule: Rule | null, steps: Step[], problem: string | null}} Explained
 * @typedef {{explanation: Explained, policy: string | null, warnings: string[]}} Explanation
 */

/**
 * @typedef {{
 *   node: string, path: string | null, via?: string, health: string, reason: string | null, rtt_ms: number | null,
 *   loss: number | null, mtu: number | null, path_mtu: number | null, sealed: boolean, cipher: string | null,
 * }} Peer
 * @typedef {{name: string, version: string, state: string, pods: number, conditions: {code: string, message: string}[], peers: Peer[]}} ClusterNode
 * @typedef {{nodes: ClusterNode[], missing: Record<string, string>}} Nodes
 */

/**
 * @param {string} name
 * @param {object} body
 * @returns {Promise<unknown>}
 */
async function post(name, body) {
  const request = fetch(new URL(name, import.meta.url), { method: "POST", body: JSON.stringify(body) });
  const response = await request.catch(() => {
    throw new Error("The command “tartan ui” is not running any more. Start it again, and open the new URL.");
  });
  if (!response.ok) throw new Error((await response.text()).trim());
  return response.json();
}

/** @param {object} query */
export const fetchTraffic = (query) => /** @type {Promise<Traffic>} */ (post("traffic", query));

/** @param {string} id @param {number | null} period */
export const fetchExplanation = (id, period) =>
  /** @type {Promise<Explanation>} */ (post("explanation", { id, period_ms: period }));

export const fetchNodes = () => /** @type {Promise<Nodes>} */ (post("nodes", {}));
