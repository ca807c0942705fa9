// The panel beside the map: the edges with a problem, the edges of a selection, or the explanation of one edge.

import { html, placeholder } from "./dom.js";
import { bytes, clock, counted, isCurrentDenial, isStagedDenial, partyName, port, requestName, ruleName, serverName } from "./format.js";

/** @import { Edge, Explained, Explanation, Rule, Step, Workload } from "./api.js" */

/** The most edges in a list. */
const MAX_LISTED = 100;
const IDENTIFYING_LABEL = /\b(app|name|instance|component|project|service)=/;

/** @param {string} verdict */
export const verdictChip = (verdict) => html("span", { class: `chip ${{ denied: "bad", allowed: "good" }[verdict] ?? "doubtful"}` }, verdict);

/** @param {string} title @param {boolean} isClosable */
const heading = (title, isClosable) =>
  html(
    "div",
    { class: "card-head" },
    html("h2", {}, title),
    isClosable && html("button", { type: "button", class: "link", "data-select": "", title: "Back to the whole map (Esc)" }, "← Back"),
  );

/** @param {Edge} edge */
function amount(edge) {
  const all = counted(edge.connections, edge.verdict === "denied" ? "attempt" : "connection");
  return edge.failure === null ? all : `${Math.min(edge.refused + edge.unanswered, edge.connections).toLocaleString("en")} of ${all} failed`;
}

/** @param {Edge} edge */
function cause(edge) {
  const { verdict, direction, policy, policy_kind: kind, failure } = edge;
  if (failure !== null) return [html("span", { class: "failure" }, failure)];
  if (isStagedDenial(edge)) return [html("span", {}, "Allowed now, but staged policies would deny it")];
  const side = direction === "egress" ? "Egress" : "Ingress";
  return verdict === "denied" && policy ? [html("span", {}, `${side} denied by ${kind} ${policy}`)] : [verdictChip(verdict), policy && `by ${kind} ${policy}`];
}

/** @param {Edge} edge */
function lastTime({ ended, failure, last, last_failure: lastFailure }) {
  if (ended !== null) return `ended ${clock(ended)}`;
  return failure ? `last failed ${clock(lastFailure ?? last)}` : `last seen ${clock(last)}`;
}

/** Sets labels and names apart, and keeps each on one line. @param {string} text */
const withCode = (text) => text.split(/([^\s,;]+[=/][^\s,;]+)/).map((part, index) => (index % 2 ? html("code", {}, part) : part));

/** @param {Edge[]} edges */
function edgeList(edges) {
  const sorted = edges.toSorted(
    (one, other) => Number(other.failure !== null) - Number(one.failure !== null) || Number(isCurrentDenial(other)) - Number(isCurrentDenial(one))
      || other.verdict.localeCompare(one.verdict) || other.connections - one.connections || one.id.localeCompare(other.id),
  );
  const item = (/** @type {Edge} */ edge) =>
    html(
      "button",
      { type: "button", class: edge.ended ? "item ended" : "item", "data-key": edge.id, "data-select": `edge:${edge.id}` },
      html("span", { class: "ends" }, html("span", {}, partyName(edge.source)), html("span", {}, `→ ${serverName(edge)}`)),
      html("span", { class: "facts" }, `${port(edge.port, edge.protocol)} · ${amount(edge)} · ${lastTime(edge)}`),
      html("span", { class: "facts" }, ...cause(edge), html("span", { class: "why" }, "Why?")),
    );
  const rest = edges.length - MAX_LISTED;
  return html("div", { class: "list" }, ...sorted.slice(0, MAX_LISTED).map(item), rest > 0 && html("p", { class: "hint" }, `Use the filters to see ${rest} more.`));
}

/** Returns the panel when nothing is selected. @param {Edge[]} edges */
export function overview(edges) {
  const kinds = [
    { word: "failing", title: "Failing connections", listed: edges.filter((edge) => edge.failure !== null) },
    { word: "denied", title: "Denied traffic", listed: edges.filter(isCurrentDenial) },
    { word: "staged", title: "Staged policies would deny", listed: edges.filter(isStagedDenial) },
    { word: "ended", title: "Denials that have ended", listed: edges.filter((edge) => edge.ended !== null) },
  ].filter(({ listed }) => listed.length > 0);
  return [
    heading(kinds.map(({ word, listed }) => `${listed.length} ${word}`).join(" · ") || "No failures or denials", false),
    ...kinds.map(({ title, listed }) => html("section", { "data-key": title }, html("h3", {}, title), edgeList(listed))),
    html("p", { class: "hint" }, "Select a box to see only its neighbors. Select an arrow to see why its traffic is allowed, denied or failing."),
  ];
}

/** @param {string} title @param {Edge[]} edges */
export const selection = (title, edges) => [heading(title, true), edgeList(edges)];

/** @param {Edge} edge @param {Explanation | Error | null} answer Null while it is loading. */
export function explanation(edge, answer) {
  const fact = (/** @type {string} */ name, /** @type {import("./dom.js").Child[]} */ ...value) => [html("dt", {}, name), html("dd", {}, ...value)];
  const end = (/** @type {Workload} */ party) => [
    html("strong", {}, partyName(party)),
    html("span", { class: "muted labels" }, party.kind === "pod" ? Object.entries(party.labels).map((pair) => pair.join("=")).join(", ") : edge.addresses.join(", ")),
  ];
  const isDenied = edge.verdict === "denied";
  const rule = answer instanceof Error ? undefined : answer?.explanation.rule;
  const isCurrent = answer === null || (rule !== undefined && (rule && policyName(rule)) === edge.policy);
  const traffic = isDenied ? "" : `, ${bytes(edge.bytes_sent)} sent, ${bytes(edge.bytes_received)} received`;
  return [
    heading(isDenied ? `Why ${edge.ended ? "was" : "is"} this denied?` : edge.failure ? "Why is this failing?" : "Why is this allowed?", true),
    html(
      "dl",
      {},
      ...fact("From", ...end(edge.source)),
      ...fact("To", ...end(edge.destination)),
      ...fact("Port", port(edge.port, edge.protocol)),
      ...(edge.destination.requests ? fact("Requests", edge.destination.requests.slice(0, 10).map(requestName).join(", ")) : []),
      ...fact("Seen", `${amount(edge)}${traffic}, from ${clock(edge.first)} to ${clock(edge.ended ?? edge.last)}`),
      ...(edge.failure ? fact("Failure", html("span", { class: "failure" }, edge.failure)) : []),
      ...(isStagedDenial(edge) ? fact("Staged", "staged policies would deny this") : []),
      // The explanation names today's rule. The recorded one matters if that is missing or differs.
      ...(isCurrent ? [] : fact("Policy", edge.policy === null ? "none recorded" : `${edge.policy_kind} ${edge.policy}: ${ruleName(edge)}`)),
    ),
    answer === null && placeholder("Evaluating the policies…"),
    answer instanceof Error && placeholder("No explanation", answer.message),
    answer !== null && !(answer instanceof Error) && html("div", { class: "explanation" }, ...evaluation(edge, answer)),
  ];
}

/** @param {Rule} rule */
const policyName = ({ namespace, name }) => (namespace === null ? name : `${namespace}/${name}`);

/** @param {Step} step */
function stepText({ direction, verdict, rule, mismatch }) {
  /** @type {Record<string, string>} */
  const outcomes = { allow: "allows it", deny: "denies it", pass: "passes it to the next tier", log: "logs it", none: "does not match" };
  if (!mismatch) return [`${rule.kind} ${policyName(rule)}, ${direction} rule ${rule.index}, ${outcomes[verdict] ?? verdict}.`];
  return [...withCode(`${rule.kind} ${policyName(rule)} (${direction}[${rule.index}]) ${mismatch.replace(/^wants/, "requires").replace("; ", ", but ")}`), "."];
}

/** Returns the rule that comes closest to allowing a denied connection. @param {Explained} explained */
function nearestMiss({ verdict, direction, steps }) {
  const misses = steps.filter((step) => verdict === "deny" && step.direction === direction && step.closeness > 0);
  return misses.sort((one, other) => other.closeness - one.closeness)[0];
}

/** @param {Edge} edge @param {Explanation} answer */
function evaluation(edge, { explanation, policy, warnings }) {
  const { verdict, reason, steps, problem } = explanation;
  const hasChanged = (verdict === "deny") !== (edge.verdict === "denied");
  const nearest = nearestMiss(explanation);
  // A label can grant a client access. One that identifies a workload must not be given to another.
  const wanted = nearest?.mismatch?.split("; ")[0] ?? "";
  const hasMismatch = nearest?.direction === "ingress" && wanted.includes("=") && !IDENTIFYING_LABEL.test(wanted);
  const others = steps.filter((step) => step.rule.index !== null && step !== nearest).map((step) => html("li", {}, ...stepText(step)));
  return [
    hasChanged && html("p", { class: "notice" }, `With the current pods and policies, a new connection would now be ${verdict === "deny" ? "denied" : "allowed"}.`),
    html("h3", {}, "Explanation"),
    nearest && html("p", { class: "mismatch" }, html("strong", {}, "Nearest miss: "), ...stepText(nearest)),
    html("p", { class: "reason" }, `${reason}.`),
    others.length > 0 && html("details", {}, html("summary", {}, `${counted(others.length, nearest ? "other rule" : "rule")} checked`), html("ul", {}, ...others)),
    problem && html("p", { class: "notice" }, problem),
    policy !== null && html("h3", {}, "To allow it", html("button", { type: "button", class: "link", "data-copy": policy }, "Copy policy")),
    policy !== null && html("p", {}, "The denial may be intended. If it is not:"),
    policy !== null && html("ol", {}, hasMismatch && html("li", {}, "Give the client's pods the required label."), html("li", {}, `${hasMismatch ? "Or apply" : "Apply"} this policy, which adds one exception:`)),
    policy !== null && html("pre", { tabindex: 0 }, policy),
    verdict === "deny" && policy === null && !edge.destination.lookup_expired && html("p", { class: "hint" }, "No additional NetworkPolicy can allow exactly this connection. Change the deciding policy instead."),
    ...warnings.map((warning) => html("p", { class: "notice" }, warning)),
  ];
}
