// Gives each box a cell of a grid, so that no two overlap. A box keeps its cell while the data changes.
//
// Groups stand in vertical lanes, clients to the left of their servers. If all groups are collapsed, they fill the grid instead.

/** @import { Box, Graph } from "./graph.js" */

/**
 * @typedef {{column: number, row: number}} Cell
 * @typedef {Cell & {columns: number, rows: number}} Area
 * @typedef {[string, string]} Arrow
 */

/** In a group of up to this size, each rank has its own column. */
const MAX_SMALL_GROUP = 12;
/** A larger group takes another column only if that leaves this many rows. */
const MIN_ROWS = 5;

/** @param {number[]} numbers */
const mean = (numbers) => (numbers.length ? numbers.reduce((sum, number) => sum + number) / numbers.length : null);

/**
 * Ranks vertices so that most arrows point to a higher rank. Arrows that close a cycle are ignored.
 * @param {string[]} vertices
 * @param {Arrow[]} arrows
 */
function rank(vertices, arrows) {
  const targets = Map.groupBy(arrows, ([from]) => from);
  const called = new Set(arrows.map(([, to]) => to));
  const next = (/** @type {string} */ vertex) => (targets.get(vertex) ?? []).map(([, to]) => to);
  /** @type {string[]} */
  const order = [];
  const visited = new Set();
  /** @param {string} vertex */
  const visit = (vertex) => {
    if (visited.has(vertex)) return;
    visited.add(vertex);
    next(vertex).forEach(visit);
    order.unshift(vertex);
  };
  [...vertices.filter((vertex) => !called.has(vertex)), ...vertices].forEach(visit);
  const ranks = new Map(order.map((vertex) => [vertex, 0]));
  const of = (/** @type {string} */ vertex) => ranks.get(vertex) ?? 0;
  order.forEach((vertex, index) => {
    for (const to of next(vertex)) if (order.indexOf(to) > index) ranks.set(to, Math.max(of(to), of(vertex) + 1));
  });
  // A pure client stands next to its first server.
  for (const vertex of vertices.filter((vertex) => !called.has(vertex) && targets.has(vertex))) {
    ranks.set(vertex, Math.max(0, Math.min(...next(vertex).map(of)) - 1));
  }
  return ranks;
}

export class Layout {
  /** @type {Map<string, Cell>} */
  cells = new Map();
  /** The area of each group. @type {Map<string, Area>} */
  areas = new Map();
  /** @type {Map<string, string[]>} */
  #neighbors = new Map();

  /** @param {Graph} graph @param {number} maxColumns */
  constructor(graph, maxColumns) {
    this.#index(graph);
    const boxes = [...graph.boxes.values()].sort((one, other) => one.id.localeCompare(other.id));
    this.isGrid = boxes.every((box) => box.isCollapsed);
    if (this.isGrid) this.#fillGrid(boxes, maxColumns);
    else this.#fillLanes(graph, boxes, maxColumns);
    this.columns = Math.max(1, ...[...this.areas.values()].map((area) => area.column + area.columns));
  }

  get rows() {
    return Math.max(0, ...[...this.areas.values()].map((area) => area.row + area.rows));
  }

  /** Places the boxes that are new. @param {Graph} graph */
  extend(graph) {
    this.#index(graph);
    for (const box of [...graph.boxes.values()].filter((box) => !this.cells.has(box.id))) {
      const area = this.areas.get(box.group) ?? this.#addArea(box);
      const columns = Array.from({ length: area.columns }, (_, index) => area.column + index);
      while (!columns.some((column) => this.#place(box, column, area))) this.#grow(area);
    }
  }

  /** @param {Graph} graph */
  #index({ links }) {
    const pairs = links.flatMap(({ from, to }) => /** @type {Arrow[]} */ ([[from, to], [to, from]]));
    this.#neighbors = new Map([...Map.groupBy(pairs, ([id]) => id)].map(([id, all]) => [id, all.map(([, other]) => other)]));
  }

  /** @param {string} id */
  #neighborCells = (id) => (this.#neighbors.get(id) ?? []).flatMap((other) => this.cells.get(other) ?? []);

  /** Swaps boxes until no swap brings neighbors closer. @param {Box[]} boxes @param {number} maxColumns */
  #fillGrid(boxes, maxColumns) {
    const PASSES = boxes.length > 200 ? 1 : 8;
    const columns = Math.min(maxColumns, Math.ceil(Math.sqrt(boxes.length * 1.6)));
    const placed = boxes.map(({ id, group }, index) => ({ id, group, cell: { column: index % columns, row: Math.floor(index / columns) } }));
    for (const { id, cell } of placed) this.cells.set(id, cell);
    const items = placed.map((item) => ({ ...item, others: this.#neighborCells(item.id) }));
    /** @param {{cell: Cell, others: Cell[]}} item */
    const cost = ({ cell, others }) =>
      others.reduce((sum, other) => sum + 2 * Math.abs(cell.column - other.column) + Math.abs(cell.row - other.row), 0);
    /** @param {Cell} one @param {Cell} other */
    const swap = (one, other) => {
      [one.column, one.row, other.column, other.row] = [other.column, other.row, one.column, one.row];
    };
    for (let pass = 0; pass < PASSES; pass++) {
      items.forEach((one, index) => {
        for (const other of items.slice(index + 1)) {
          const before = cost(one) + cost(other);
          swap(one.cell, other.cell);
          if (cost(one) + cost(other) >= before) swap(one.cell, other.cell);
        }
      });
    }
    for (const { group, cell } of items) this.areas.set(group, { ...cell, columns: 1, rows: 1 });
  }

  /** @param {Graph} graph @param {Box[]} boxes @param {number} maxColumns */
  #fillLanes(graph, boxes, maxColumns) {
    const groupOf = (/** @type {string} */ id) => graph.boxes.get(id)?.group ?? "";
    const arrows = graph.links.filter(({ from, to }) => from !== to).map(({ from, to }) => /** @type {Arrow} */ ([from, to]));
    const between = arrows.map(([from, to]) => /** @type {Arrow} */ ([groupOf(from), groupOf(to)])).filter(([from, to]) => from !== to);
    const members = Map.groupBy(boxes, (box) => box.group);
    const groupRanks = rank([...members.keys()], between);
    const laneCount = Math.max(...groupRanks.values()) + 1;
    const groups = [...members].map(([id, boxes]) => {
      const ranks = rank(boxes.map((box) => box.id), arrows.filter((arrow) => arrow.every((end) => groupOf(end) === id)));
      const lane = Math.floor((groupRanks.get(id) ?? 0) * Math.min(1, maxColumns / laneCount));
      const depth = Math.max(...ranks.values()) + 1;
      const isLarge = boxes.length > MAX_SMALL_GROUP;
      return { id, boxes, ranks, depth: isLarge ? Math.min(maxColumns, Math.ceil(boxes.length / MIN_ROWS)) : depth, isLarge, lane };
    });
    const lanes = [...Map.groupBy(groups.sort((one, other) => one.lane - other.lane), (group) => group.lane).values()].map((groups) => ({
      groups,
      columns: Math.max(...groups.map((group) => group.depth)),
      size: groups.reduce((sum, group) => sum + group.boxes.length, 0),
    }));
    while (lanes.reduce((sum, lane) => sum + lane.columns, 0) > maxColumns) {
      const height = (/** @type {(typeof lanes)[number]} */ lane) => lane.size / (lane.columns - 1);
      lanes.reduce((best, lane) => (height(lane) < height(best) ? lane : best)).columns--;
    }
    let column = 0;
    for (const { groups, columns } of lanes) {
      for (const { boxes, ranks, depth, isLarge } of groups) {
        const [used, rankOf] = [Math.min(columns, depth), (/** @type {Box} */ box) => ranks.get(box.id) ?? 0];
        // A large group fills its columns evenly, in the order of the ranks.
        const offset = (/** @type {Box} */ box, /** @type {number} */ index) =>
          Math.floor(isLarge ? (index * used) / boxes.length : rankOf(box) * Math.min(1, columns / depth));
        this.#placeGroup(Map.groupBy(boxes.toSorted((one, other) => rankOf(one) - rankOf(other)), offset), column, used);
      }
      column += columns;
    }
  }

  /** @param {Map<number, Box[]>} byOffset @param {number} column @param {number} columns */
  #placeGroup(byOffset, column, columns) {
    const boxes = [...byOffset.values()].flat();
    const [first] = boxes;
    if (!first) return;
    const rows = Math.max(...[...byOffset.values()].map((boxes) => boxes.length));
    const wanted = mean(boxes.flatMap((box) => this.#neighborCells(box.id)).map((cell) => cell.row)) ?? 0;
    const centered = first.isCollapsed ? 0 : Math.min(Math.round(wanted - (rows - 1) / 2), this.rows - rows);
    const area = { column, columns, rows, row: Math.max(this.#firstFreeRow(column, first), centered) };
    this.areas.set(first.group, area);
    for (const [offset, boxes] of [...byOffset].sort(([one], [other]) => one - other)) {
      const sorted = boxes.toSorted((one, other) => this.#wantedRow(one, area) - this.#wantedRow(other, area));
      // Each box leaves enough rows for those below it, which keeps their order.
      let next = area.row;
      sorted.forEach((box, index) => {
        const centered = Math.round(this.#wantedRow(box, area) - (sorted.length - 1 - index) / 2);
        const row = Math.min(Math.max(centered, next), area.row + rows - (sorted.length - index));
        this.cells.set(box.id, { column: column + offset, row });
        next = row + 1;
      });
    }
  }

  /** @param {Box} box @param {Area} area */
  #wantedRow = (box, area) => mean(this.#neighborCells(box.id).map((cell) => cell.row)) ?? area.row + (area.rows - 1) / 2;

  /** Returns the first row below a column's groups. A frame needs an empty row around it. @param {number} column @param {Box} box */
  #firstFreeRow(column, box) {
    const above = [...this.areas].filter(([, area]) => area.column <= column && column < area.column + area.columns);
    return Math.max(0, ...above.map(([id, area]) => area.row + area.rows + (box.isCollapsed && this.cells.has(id) ? 0 : 1)));
  }

  /** Adds a new group at the end of the shortest column. @param {Box} box */
  #addArea(box) {
    const ends = Array.from({ length: this.columns }, (_, column) => this.#firstFreeRow(column, box));
    const row = Math.min(...ends);
    const area = { column: ends.indexOf(row), row, columns: 1, rows: 1 };
    this.areas.set(box.group, area);
    return area;
  }

  /** Puts a box into a free cell of a column, if there is one. @param {Box} box @param {number} column @param {Area} area */
  #place(box, column, area) {
    const used = new Set([...this.cells.values()].filter((cell) => cell.column === column).map((cell) => cell.row));
    const row = Array.from({ length: area.rows }, (_, index) => area.row + index).find((row) => !used.has(row));
    if (row !== undefined) this.cells.set(box.id, { column, row });
    return row !== undefined;
  }

  /** Adds a row to a group. Only the groups below it move, and only by that row. @param {Area} area */
  #grow(area) {
    const isBelow = (/** @type {Cell} */ cell) =>
      cell.row >= area.row + area.rows && cell.column >= area.column && cell.column < area.column + area.columns;
    const below = [...this.areas.values()].filter((other) => other.row > area.row && other.column < area.column + area.columns && area.column < other.column + other.columns);
    const isInside = (/** @type {Cell} */ cell) =>
      isBelow(cell) || below.some((other) => cell.row >= other.row && cell.column >= other.column && cell.column < other.column + other.columns);
    for (const cell of [...this.cells.values()].filter(isInside)) cell.row++;
    for (const other of below) other.row++;
    area.rows++;
  }
}
