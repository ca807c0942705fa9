// Draws the map: namespaces as frames, workloads as boxes, and their traffic as arrows.

import { html, svg, update } from "./dom.js";
import { edgeName, isCurrentDenial, isStagedDenial } from "./format.js";
import { buildGraph, deniedBy, isDeniedAtSource, isFailing, needsCollapsing, servedBy, subtitle } from "./graph.js";
import { Layout } from "./layout.js";
import { cornerOf, route } from "./routes.js";
import { columnsFor, fitsHeight, fittingZoom, rowPitchFor, sizesFor } from "./sizes.js";

/** @import { Edge } from "./api.js" */
/** @import { Box, Graph, Link } from "./graph.js" */
/** @import { Metrics, Route } from "./routes.js" */
/** @import { Filters } from "./filters.js" */

const FRAME = { padding: 14, title: 38 };
/** With more allowed links than this, they are faint until the user points at a box. */
const MAX_STRONG_LINKS = 60;
/** The widths of the links with the least and the most bytes. */
const LINE = { min: 1, max: 4.5 };
const ZOOM = { min: 0.3, max: 3 };
/** The room for the legend and the page's margin below the map. */
const FOOTER_HEIGHT = 68;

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
  #sizes = sizesFor([]);
  /** The zoom that the user has chosen, or null to fit the window. @type {number | null} */
  #chosenZoom = null;
  #zoom = 1;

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

  /** The room in the window. Links within the last column need some on its right. */
  get #room() {
    const top = this.#element.getBoundingClientRect().top + scrollY;
    // In a narrow window, the user scrolls down to the map.
    const above = top > innerHeight / 2 ? FOOTER_HEIGHT : top;
    return { width: this.#element.offsetWidth - 12, height: innerHeight - above - FOOTER_HEIGHT };
  }

  /** Multiplies the zoom by a factor. Null fits the map to the window. @param {number | null} factor */
  zoomBy(factor) {
    this.#chosenZoom = factor === null ? null : Math.min(ZOOM.max, Math.max(ZOOM.min, this.#zoom * factor));
    if (this.#layout) this.#draw(this.#layout);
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

  /** The group that the filters select never collapses. @param {Edge[]} edges @param {Filters} filters */
  show(edges, { namespace, search, selected }) {
    const isCrowded = needsCollapsing(edges);
    if (!this.#layout || (isCrowded && !this.isCollapsed)) [this.#layout, this.isCollapsed] = [null, isCrowded];
    const words = search.split(/\s+/);
    const isChosen = (/** @type {import("./graph.js").Place} */ place) =>
      place.namespace === namespace || (place.search !== null && words.includes(place.search)) || selected.startsWith(`box:${place.group}/`);
    this.graph = buildGraph(edges, (place) => !this.isCollapsed || isChosen(place));
    const sizes = sizesFor([...this.graph.boxes.values()]);
    // Boxes keep their size, and so their place, unless a new name needs more room.
    if (!this.#layout || sizes.minPitch > this.#sizes.minPitch) this.#sizes = sizes;
    const arrange = () => new Layout(this.graph, columnsFor(this.graph.boxes.size, sizes, this.#room));
    this.#layout ??= arrange();
    const rows = this.#layout.rows;
    this.#layout.extend(this.graph);
    // Boxes move only if the map has outgrown the window, and moving them helps.
    if (this.#layout.rows > rows && !fitsHeight(this.#layout.rows, this.#sizes, this.#room)) {
      const fresh = arrange();
      if (fresh.rows < this.#layout.rows) this.#layout = fresh;
    }
    this.#selected = selected;
    this.#draw(this.#layout);
  }

  /** @param {Layout} layout @returns {Metrics} */
  #measure(layout) {
    const { minPitch, maxPitch, gap, height, top } = this.#sizes;
    const rowPitch = rowPitchFor(layout.rows, this.#sizes, this.#room);
    const available = this.#room.width;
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
    const routes = route(this.graph.links.toSorted((one, other) => urgency(other) - urgency(one)), cells, titles, metrics);
    const emphasized = new Set(routes.filter((route) => this.#isEmphasized(route)));
    const related = new Set([...emphasized].flatMap(({ link }) => [link.from, link.to]));
    const width = metrics.left + layout.columns * metrics.columnPitch - (metrics.columnPitch - metrics.width) / 2;
    const height = metrics.top + layout.rows * metrics.rowPitch + (layout.isGrid ? 0 : 12);
    const classes = ["canvas", routes.length > MAX_STRONG_LINKS && "dense", emphasized.size > 0 && "focused"];
    const busiest = Math.max(1, ...this.graph.links.map(bytesOf));
    const lineWidth = (/** @type {Link} */ link) => LINE.min + (LINE.max - LINE.min) * Math.sqrt(bytesOf(link) / busiest);
    const lines = routes.toReversed().map((route) => drawLink(route, emphasized.has(route), lineWidth(route.link)));
    this.#zoom = this.#chosenZoom ?? fittingZoom({ width, height }, this.#room);
    this.#element.style.maxHeight = `${this.#room.height + 12}px`;
    const style = `width:${Math.floor(width)}px;height:${height}px;zoom:${this.#zoom.toFixed(3)};--name-size:${this.#sizes.fontSize}px`;
    update(
      this.#element,
      html(
        "div",
        { class: classes.filter(Boolean).join(" "), style },
        html("div", {}, ...framed.map((box) => drawFrame(box, layout, metrics))),
        svg("svg", { width: Math.floor(width), height }, svg("defs", {}, ...["allowed", "denied", "ended", "failing", "staged", "emphasized"].map(drawArrowhead)), svg("g", {}, ...lines)),
        html("div", {}, ...boxes.map((box) => drawBox(box, layout, metrics, related.has(box.id) || this.#selected === `box:${box.id}`))),
      ),
    );
  }

  /** @param {Route} route */
  #isEmphasized({ link }) {
    if (this.#hovered) return link.from === this.#hovered || link.to === this.#hovered;
    const names = [`link:${link.id}`, ...link.edges.map((edge) => `edge:${edge.id}`)];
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

/** @param {Link} link */
const bytesOf = (link) => link.edges.reduce((sum, edge) => sum + edge.bytes_sent + edge.bytes_received, 0);

/** @param {Link} link */
function problemOf(link) {
  if (link.isDenied) return link.edges.some(isCurrentDenial) ? "denied" : "ended";
  if (isFailing(link)) return "failing";
  return link.edges.some(isStagedDenial) ? "staged" : null;
}

/** More urgent links get their sign first, and are drawn on top. @param {Link} link */
const urgency = (link) => [null, "ended", "staged", "failing", "denied"].indexOf(problemOf(link));

/** @param {Route} route @param {boolean} isEmphasized @param {number} width */
function drawLink({ link, path, stop }, isEmphasized, width) {
  const [first] = link.edges;
  const isSingle = first && link.edges.length === 1;
  const name = link.edges.slice(0, 5).map(edgeName).join("\n") + (link.edges.length > 5 ? "\n…" : "");
  const problem = problemOf(link);
  const endsInSign = stop !== null && !(link.isDenied && isDeniedAtSource(link));
  const classes = ["edge", !link.isDenied && "allowed", problem ?? "working", isEmphasized && "emphasized"];
  const head = `url(#arrow-${problem ?? (isEmphasized ? "emphasized" : "allowed")})`;
  const sign = link.isDenied ? "M-3,-3 L3,3 M-3,3 L3,-3" : "M0,-4 L0,1 M0,4 L0,4.1";
  return svg(
    "g",
    {
      "data-key": link.id,
      "data-select": isSingle ? `edge:${first.id}` : `link:${link.id}`,
      class: classes.filter(Boolean).join(" "),
      role: "button",
      // The keyboard reaches working edges through their boxes.
      tabindex: problem === null ? null : 0,
    },
    svg("title", {}, name),
    svg("path", { class: "target", d: path }),
    svg("path", { class: "line", d: path, "stroke-width": Math.max(width, problem ? 2 : 0).toFixed(1), "marker-end": !endsInSign && head }),
    stop && svg("g", { class: "stop", transform: `translate(${stop.x},${stop.y})` }, svg("circle", { r: 8 }), svg("path", { d: sign })),
  );
}

/** Returns the attributes of a button that shows only a box's group. @param {Box} box */
const opening = (box) => (box.search === null ? { "data-namespace": box.namespace } : { "data-search": box.search });

/** @param {Box} box A member of the group. @param {Layout} layout @param {Metrics} metrics */
function drawFrame(box, layout, metrics) {
  const area = layout.areas.get(box.group);
  if (!area) return null;
  const { x, y } = cornerOf(area, metrics);
  const width = (area.columns - 1) * metrics.columnPitch + metrics.width + 2 * FRAME.padding;
  const height = (area.rows - 1) * metrics.rowPitch + metrics.height + FRAME.padding + FRAME.title;
  const title = box.namespace === null
    ? html("span", { class: "title" }, box.groupName)
    : html("button", { type: "button", class: "title", ...opening(box), title: `Show only ${box.groupName}` }, box.groupName);
  const style = `left:${x - FRAME.padding}px;top:${y - FRAME.title}px;width:${width}px;height:${height}px`;
  return html("div", { "data-key": box.group, class: box.namespace === null ? "frame foreign" : "frame", style }, title);
}

/** @param {Box} box @param {Layout} layout @param {Metrics} metrics @param {boolean} isRelated */
function drawBox(box, layout, metrics, isRelated) {
  const cell = layout.cells.get(box.id);
  if (!cell) return null;
  const { x, y } = cornerOf(cell, metrics);
  const denied = box.edges.filter(isCurrentDenial).length;
  const opens = box.isCollapsed && box.namespace !== null;
  const isDown = servedBy(box).some((edge) => edge.failure !== null);
  const classes = ["box", box.isCollapsed && "collapsed", isRelated && "related", denied > 0 && "has-denials", deniedBy(box) > 0 && "denies", isDown && "failing"];
  return html(
    "button",
    {
      type: "button",
      "data-key": box.id,
      "data-box": box.id,
      "data-select": opens ? null : `box:${box.id}`,
      ...(opens ? opening(box) : {}),
      class: classes.filter(Boolean).join(" "),
      title: opens ? `Open ${box.name}` : `${box.groupName}/${box.name}`,
      style: `left:${x}px;top:${y}px;width:${metrics.width}px;height:${metrics.height}px`,
    },
    html("span", { class: "name" }, box.name),
    html("span", { class: "subtitle" }, subtitle(box)),
  );
}
