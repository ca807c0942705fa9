// Draws the map: namespaces as frames, workloads as boxes, and their traffic as arrows.

import { html, svg, update } from "./dom.js";
import { edgeName } from "./format.js";
import { buildGraph, deniedBy, isDeniedAtSource, needsCollapsing, subtitle } from "./graph.js";
import { Layout } from "./layout.js";
import { cornerOf, route } from "./routes.js";

/** @import { Edge } from "./api.js" */
/** @import { Box, Graph } from "./graph.js" */
/** @import { Metrics, Route } from "./routes.js" */

/** Sizes in pixels, for a map with frames and for a grid of collapsed namespaces. */
const FRAMED = { minPitch: 160, maxPitch: 280, gap: 52, rowPitch: 84, height: 48, top: 52 };
const COLLAPSED = { minPitch: 136, maxPitch: 220, gap: 25, rowPitch: 60, height: 46, top: 8 };
const FRAME = { padding: 14, title: 38 };
/** With more allowed links than this, they are faint until the user points at a box. */
const MAX_STRONG_LINKS = 60;

export class TrafficMap {
  /** @type {Graph} */
  graph = { boxes: new Map(), links: [] };
  /** True if the namespaces are collapsed, apart from a selected one. */
  isCollapsed = false;
  /** @type {Layout | null} */
  #layout = null;
  #element;
  /** The box that the user points at. */
  #hovered = "";
  #selected = "";

  /** @param {HTMLElement} element */
  constructor(element) {
    this.#element = element;
    for (const type of ["pointerover", "pointerleave", "focusin", "focusout"]) {
      element.addEventListener(type, ({ target }) => {
        const box = target instanceof Element && type !== "focusout" ? target.closest("[data-box]") : null;
        const hovered = box?.getAttribute("data-box") ?? "";
        if (hovered === this.#hovered) return;
        this.#hovered = hovered;
        // A drawing that removes the focused box causes this event, and must finish first.
        queueMicrotask(() => this.#layout && this.#draw(this.#layout));
      });
    }
  }

  /** The width for the columns. Links within the last one need some room on its right. */
  get #width() {
    return this.#element.clientWidth - 12;
  }

  /** Makes the next drawing choose new positions. */
  reset() {
    this.#layout = null;
  }

  /** Replaces the map by a message. @param {HTMLElement} message */
  showMessage(message) {
    this.reset();
    this.graph = { boxes: new Map(), links: [] };
    update(this.#element, message);
  }

  /** @param {Edge[]} edges @param {string} namespace The namespace that never collapses. @param {string} selected */
  show(edges, namespace, selected) {
    const isCrowded = needsCollapsing(edges);
    if (!this.#layout || (isCrowded && !this.isCollapsed)) [this.#layout, this.isCollapsed] = [null, isCrowded];
    this.graph = buildGraph(edges, (other) => !this.isCollapsed || other === namespace);
    const { minPitch } = this.isCollapsed && !namespace ? COLLAPSED : FRAMED;
    this.#layout ??= new Layout(this.graph, Math.max(3, Math.floor(this.#width / minPitch)));
    this.#layout.extend(this.graph);
    this.#selected = selected;
    this.#draw(this.#layout);
  }

  /** @param {Layout} layout @returns {Metrics} */
  #measure(layout) {
    const { minPitch, maxPitch, gap, rowPitch, height, top } = layout.isGrid ? COLLAPSED : FRAMED;
    const available = this.#width;
    const columnPitch = Math.max(minPitch, Math.min(maxPitch, Math.floor(available / layout.columns)));
    const width = Math.round(columnPitch - (gap * columnPitch) / minPitch);
    const left = Math.max(0, (available - layout.columns * columnPitch) / 2) + (columnPitch - width) / 2;
    return { left: Math.round(left), top, columnPitch, rowPitch, width, height };
  }

  /** @param {Layout} layout */
  #draw(layout) {
    const metrics = this.#measure(layout);
    const boxes = [...this.graph.boxes.values()];
    const cells = new Map([...layout.cells].filter(([id]) => this.graph.boxes.has(id)));
    const framed = [...new Map(boxes.filter((box) => !box.isCollapsed).map((box) => [box.group, box])).values()];
    const titles = framed.flatMap((box) => layout.areas.get(box.group) ?? []);
    const routes = route(this.graph.links.toSorted((one, other) => Number(other.isDenied) - Number(one.isDenied)), cells, titles, metrics);
    const emphasized = new Set(routes.filter((route) => this.#isEmphasized(route)));
    const related = new Set([...emphasized].flatMap(({ link }) => [link.from, link.to]));
    const width = metrics.left + layout.columns * metrics.columnPitch - (metrics.columnPitch - metrics.width) / 2;
    const height = metrics.top + layout.rows * metrics.rowPitch + (layout.isGrid ? 0 : 12);
    const classes = ["canvas", routes.length > MAX_STRONG_LINKS && "dense", emphasized.size > 0 && "focused"];
    const lines = routes.toReversed().map((route) => drawLink(route, emphasized.has(route)));
    update(
      this.#element,
      html(
        "div",
        { class: classes.filter(Boolean).join(" "), style: `width:${Math.floor(width)}px;height:${height}px` },
        html("div", {}, ...framed.map((box) => drawFrame(box, layout, metrics))),
        svg("svg", { width: Math.floor(width), height }, svg("defs", {}, ...["allowed", "denied", "emphasized"].map(drawArrowhead)), svg("g", {}, ...lines)),
        html("div", {}, ...boxes.map((box) => drawBox(box, layout, metrics, related.has(box.id)))),
      ),
    );
  }

  /** @param {Route} route */
  #isEmphasized({ link }) {
    if (this.#hovered) return link.from === this.#hovered || link.to === this.#hovered;
    const names = [`link:${link.id}`, `box:${link.from}`, `box:${link.to}`, ...link.edges.map((edge) => `edge:${edge.id}`)];
    return names.includes(this.#selected);
  }
}

/** @param {string} kind */
const drawArrowhead = (kind) =>
  svg(
    "marker",
    { id: `arrow-${kind}`, class: kind, markerUnits: "userSpaceOnUse", markerWidth: 9, markerHeight: 8, refX: 1, refY: 4, orient: "auto" },
    svg("path", { d: "M0,0 L8,4 L0,8 Z" }),
  );

/** @param {Route} route @param {boolean} isEmphasized */
function drawLink({ link, path, stop }, isEmphasized) {
  const [first] = link.edges;
  const isSingle = first && link.edges.length === 1;
  const name = link.edges.slice(0, 5).map(edgeName).join("\n") + (link.edges.length > 5 ? "\n…" : "");
  const verdict = link.isDenied ? "denied" : "allowed";
  const endsInSign = stop !== null && !isDeniedAtSource(link);
  return svg(
    "g",
    {
      "data-key": link.id,
      "data-select": isSingle ? `edge:${first.id}` : `link:${link.id}`,
      class: `edge ${verdict}${isEmphasized ? " emphasized" : ""}`,
      role: "button",
      // The keyboard reaches allowed edges through their boxes.
      tabindex: link.isDenied ? 0 : null,
    },
    svg("title", {}, name),
    svg("path", { class: "target", d: path }),
    svg("path", { class: "line", d: path, "marker-end": !endsInSign && `url(#arrow-${isEmphasized && !link.isDenied ? "emphasized" : verdict})` }),
    stop && svg("g", { class: "stop", transform: `translate(${stop.x},${stop.y})` }, svg("circle", { r: 8 }), svg("path", { d: "M-3,-3 L3,3 M-3,3 L3,-3" })),
  );
}

/** @param {Box} box A member of the group. @param {Layout} layout @param {Metrics} metrics */
function drawFrame(box, layout, metrics) {
  const area = layout.areas.get(box.group);
  if (!area) return null;
  const { x, y } = cornerOf(area, metrics);
  const width = (area.columns - 1) * metrics.columnPitch + metrics.width + 2 * FRAME.padding;
  const height = (area.rows - 1) * metrics.rowPitch + metrics.height + FRAME.padding + FRAME.title;
  const title = box.namespace === null
    ? html("span", { class: "title" }, box.groupName)
    : html("button", { type: "button", class: "title", "data-namespace": box.namespace, title: `Show only namespace ${box.namespace}` }, box.groupName);
  const style = `left:${x - FRAME.padding}px;top:${y - FRAME.title}px;width:${width}px;height:${height}px`;
  return html("div", { "data-key": box.group, class: box.namespace === null ? "frame foreign" : "frame", style }, title);
}

/** @param {Box} box @param {Layout} layout @param {Metrics} metrics @param {boolean} isRelated */
function drawBox(box, layout, metrics, isRelated) {
  const cell = layout.cells.get(box.id);
  if (!cell) return null;
  const { x, y } = cornerOf(cell, metrics);
  const denied = box.edges.filter((edge) => edge.verdict === "denied").length;
  const opens = box.isCollapsed && box.namespace !== null;
  const classes = ["box", box.isCollapsed && "collapsed", isRelated && "related", denied > 0 && "has-denials", deniedBy(box) > 0 && "denies"];
  return html(
    "button",
    {
      type: "button",
      "data-key": box.id,
      "data-box": box.id,
      "data-select": opens ? null : `box:${box.id}`,
      "data-namespace": opens ? box.namespace : null,
      class: classes.filter(Boolean).join(" "),
      title: opens ? `Open namespace ${box.name}` : `${box.groupName}/${box.name}`,
      style: `left:${x}px;top:${y}px;width:${metrics.width}px;height:${metrics.height}px`,
    },
    html("span", { class: "name" }, box.name),
    html("span", { class: "subtitle" }, subtitle(box)),
  );
}
