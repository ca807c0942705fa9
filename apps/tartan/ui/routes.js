// Computes the curve of each link. Curves run between the boxes, never behind one.

import { isDeniedAtSource, isFailing } from "./graph.js";

/** @import { Link } from "./graph.js" */
/** @import { Cell } from "./layout.js" */

/**
 * The sizes of the grid, in pixels.
 * @typedef {{left: number, top: number, columnPitch: number, rowPitch: number, width: number, height: number}} Metrics
 * @typedef {{x: number, y: number}} Point
 * @typedef {{link: Link, path: string, stop: Point | null}} Route `stop` marks the end at which a link is denied or fails.
 */

/** The room for an arrowhead. */
const ARROW = 7;
/** The distance between parallel lines. */
const TRACK = 5;
/** The diameter of the sign on a denied link. */
const SIGN = 17;
/** The height of the bends of a line in a fan. */
const MAX_RADIUS = 24;
/** With this many links from one box to the next column, each gets a vertical track of its own. */
const MIN_FAN = 5;

/** @param {Cell} cell @param {Metrics} metrics */
export const cornerOf = ({ column, row }, metrics) => ({
  x: metrics.left + column * metrics.columnPitch,
  y: metrics.top + row * metrics.rowPitch,
});

/**
 * Continues a path with an S-curve. With `bend`, it runs vertically at that fraction of its width.
 * @param {number} x1 @param {number} y1 @param {number} x2 @param {number} y2 @param {number | null} [bend]
 */
function curve(x1, y1, x2, y2, bend = null) {
  const x = x1 + (x2 - x1) * (bend ?? 0.5);
  const radius = Math.sign(y2 - y1) * Math.min(Math.abs(y2 - y1) / 2, MAX_RADIUS);
  return bend === null ? `C${x},${y1} ${x},${y2} ${x2},${y2}` : `Q${x},${y1} ${x},${y1 + radius} V${y2 - radius} Q${x},${y2} ${x2},${y2}`;
}

/**
 * @param {Link[]} links
 * @param {Map<string, Cell>} cells The cells of the visible boxes.
 * @param {Cell[]} titles The cells below the groups' titles.
 * @param {Metrics} metrics
 * @returns {Route[]}
 */
export function route(links, cells, titles, metrics) {
  const { width, height, columnPitch, rowPitch } = metrics;
  const gap = columnPitch - width;
  const ways = links.flatMap((link) => {
    const [from, to] = [cells.get(link.from), cells.get(link.to)];
    if (!from || !to) return [];
    const direction = Math.sign(to.column - from.column);
    // Within a column, a link leaves and arrives on the right.
    const start = { cell: from, other: to, side: direction || 1, y: 0 };
    const end = { cell: to, other: from, side: -direction || 1, y: 0 };
    return [{ link, direction, start, end }];
  });
  const sides = Map.groupBy(ways.flatMap(({ start, end }) => [start, end]), ({ cell, side }) => `${cell.column} ${cell.row} ${side}`);
  for (const anchors of sides.values()) {
    const step = Math.min(11, (height - 14) / Math.max(anchors.length - 1, 1));
    anchors.sort((one, other) => one.other.row - other.other.row);
    anchors.forEach((anchor, index) => {
      anchor.y = cornerOf(anchor.cell, metrics).y + height / 2 + (index - (anchors.length - 1) / 2) * step;
    });
  }
  // A level is a row, or the gap between two rows, which is a half number.
  const blocked = new Set([...cells.values(), ...titles.map(({ column, row }) => ({ column, row: row - 0.5 }))].map((cell) => `${cell.column} ${cell.row}`));
  /** The number of lines on each level of each column. @type {Map<string, number>} */
  const lines = new Map();
  /** @param {Cell} from @param {Cell} to */
  const chooseHeight = (from, to) => {
    const columns = Array.from({ length: Math.abs(to.column - from.column) - 1 }, (_, index) => Math.min(from.column, to.column) + index + 1);
    const load = (/** @type {number} */ level) => Math.max(...columns.map((column) => lines.get(`${column} ${level}`) ?? 0));
    const cost = (/** @type {number} */ level) =>
      (columns.some((column) => blocked.has(`${column} ${level}`)) ? 1000 : 0) +
      Math.abs(level - from.row) * 1.01 + Math.abs(level - to.row) + load(level) * 0.4;
    const first = Math.max(0, Math.min(from.row, to.row) - 1.5);
    const levels = Array.from({ length: (Math.max(from.row, to.row) - first) * 2 + 2 }, (_, index) => first + index / 2);
    const level = levels.reduce((best, level) => (cost(level) < cost(best) ? level : best));
    const used = load(level);
    for (const column of columns) lines.set(`${column} ${level}`, used + 1);
    const track = used % Math.max(1, Math.floor((rowPitch - height - 4) / TRACK));
    return metrics.top + level * rowPitch + height / 2 + Math.ceil(track / 2) * TRACK * (track % 2 ? 1 : -1);
  };
  /** @type {Point[]} */
  const stops = [];
  /** Returns the place for a link's sign, unless another is there. @param {Link} link @param {Point} stop */
  const claim = (link, stop) => {
    if (!(link.isDenied || isFailing(link)) || stops.some(({ x, y }) => Math.max(Math.abs(x - stop.x), Math.abs(y - stop.y)) < SIGN)) return null;
    stops.push(stop);
    return stop;
  };
  return ways.map(({ link, direction, start, end }) => {
    const edgeOf = (/** @type {typeof start} */ { cell, side }) => cornerOf(cell, metrics).x + (side > 0 ? width : 0);
    const [x1, y1, x2, y2] = [edgeOf(start), start.y, edgeOf(end) + end.side * ARROW, end.y];
    const denying = link.isDenied && isDeniedAtSource(link) ? start : end;
    const stop = claim(link, { x: edgeOf(denying) + (denying.side * SIGN) / 2, y: denying.y });
    if (direction === 0) {
      const bulge = x1 + Math.min(gap * 0.8, 24 + 5 * Math.abs(start.cell.row - end.cell.row));
      return { link, path: `M${x1},${y1} C${bulge},${y1} ${bulge},${y2} ${x2},${y2}`, stop };
    }
    if (Math.abs(end.cell.column - start.cell.column) === 1) {
      const fan = ways.filter((way) => way.link.from === link.from && way.end.cell.column === end.cell.column);
      const sameSide = fan.filter((way) => way.end.y > way.start.y === y2 > y1);
      // The farthest link turns first, so that no two cross.
      const farther = sameSide.filter((way) => (way.end.y - y2) * (y2 - y1) > 0).length;
      const bend = fan.length < MIN_FAN ? null : 0.2 + (0.7 * (farther + 0.5)) / sameSide.length;
      return { link, path: `M${x1},${y1} ${curve(x1, y1, x2, y2, bend)}`, stop };
    }
    const y = chooseHeight(start.cell, end.cell);
    const [left, right] = [x1 + direction * gap, edgeOf(end) - direction * gap];
    return { link, path: `M${x1},${y1} ${curve(x1, y1, left, y)} L${right},${y} ${curve(right, y, x2, y2)}`, stop };
  });
}
