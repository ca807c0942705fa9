// The timeline: denied connections as bars, and policy changes as numbered marks.

import { html } from "./dom.js";
import { clock, counted } from "./format.js";

/** @import { Timeline } from "./api.js" */

/** Older changes are folded. */
const MAX_SHOWN_CHANGES = 2;

/** @param {Timeline | null} data */
export function timeline(data) {
  if (data === null) return null;
  const { start, step, bars, changes, missing, complete_since: completeSince } = data;
  const highest = Math.max(...bars);
  if (highest === 0 && changes.length === 0) return null;
  const percent = (/** @type {number} */ time) => `${Math.max(0, (100 * (time - start)) / (step * bars.length)).toFixed(1)}%`;
  const texts = changes.map(({ time, objects, more }) => `${clock(time)} ${objects.join(", ")}${more > 0 ? `, and ${more} more` : ""}`);
  const items = texts.map((text, index) => html("p", { class: "change", title: text }, html("span", { class: "badge" }, String(index + 1)), text)).reverse();
  const older = items.splice(MAX_SHOWN_CHANGES);
  const bar = (/** @type {number} */ count, /** @type {number} */ index) =>
    html("span", { class: count > 0 ? "bar" : "bar empty", style: `height:${(100 * count) / (highest || 1)}%`, title: `${clock(start + index * step)}: ${count} denied` });
  return html(
    "section",
    { "data-key": "timeline", id: "timeline" },
    html("h3", {}, "Denials and policy changes"),
    html(
      "div",
      { class: "chart", role: "img", "aria-label": `At most ${counted(highest, "denied connection")} at a time, and ${counted(changes.length, "policy change")}` },
      html("span", { class: "unknown", style: `width:${percent(completeSince)}`, title: `Denials before ${clock(completeSince)} may be missing` }),
      ...bars.map(bar),
      ...changes.map(({ time }, index) => html("span", { class: "mark", style: `left:${percent(time)}`, title: texts[index] }, html("span", { class: "badge" }, String(index + 1)))),
    ),
    html("p", { class: "axis" }, ...[clock(start), `up to ${highest} per ${step / 1000} s`, "now"].map((text) => html("span", {}, text))),
    ...items,
    older.length > 0 && html("details", {}, html("summary", {}, counted(older.length, "earlier change")), ...older),
    missing.length > 0 && html("p", { class: "muted" }, `The timeline lacks these nodes: ${missing.join(", ")}.`),
  );
}
