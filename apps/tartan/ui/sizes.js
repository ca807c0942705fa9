// Chooses the sizes of the map's grid, so that every name fits its box, and the map fits its window if it can.

/** @import { Box } from "./graph.js" */

/**
 * Sizes in pixels. `minPitch` and `maxPitch` limit the distance between two columns.
 * @typedef {{minPitch: number, maxPitch: number, gap: number, rowPitch: number, height: number, top: number, fontSize: number}} Sizes
 * @typedef {{width: number, height: number}} Room
 */

/** For a map with frames, for one with many boxes, and for a grid of collapsed namespaces. */
const FRAMED = { minPitch: 150, maxPitch: 280, gap: 52, rowPitch: 90, height: 56, top: 52, fontSize: 13 };
const COMPACT = { minPitch: 136, maxPitch: 240, gap: 44, rowPitch: 70, height: 54, top: 52, fontSize: 12 };
const COLLAPSED = { minPitch: 136, maxPitch: 220, gap: 25, rowPitch: 66, height: 54, top: 8, fontSize: 12 };
const MIN_ROW_GAP = 14;
const MAX_ROOMY_BOXES = 24;
/** A box's horizontal padding and borders. */
const PADDING = 20;
/** Longer names are broken anywhere. */
const MAX_NAME_WIDTH = 260;
/** The map is not made smaller than this to fit the window's height, because its text would be unreadable. */
const MIN_FITTING_ZOOM = 0.7;

const ruler = new OffscreenCanvas(1, 1).getContext("2d");

/** Returns the width that a name needs on two lines. Lines break after hyphens and spaces. @param {string} name */
function widthOf(name) {
  const measure = (/** @type {string} */ text) => ruler?.measureText(text).width ?? 0;
  const breaks = [0, ...[...name.matchAll(/[- ](?!\d)/g)].map(({ index }) => index + 1)];
  return Math.min(...breaks.map((at) => Math.max(measure(name.slice(0, at)), measure(name.slice(at)))));
}

/** @param {Box[]} boxes @returns {Sizes} */
export function sizesFor(boxes) {
  const base = boxes.every((box) => box.isCollapsed) ? COLLAPSED : boxes.length > MAX_ROOMY_BOXES ? COMPACT : FRAMED;
  if (ruler) ruler.font = `600 ${base.fontSize}px ${getComputedStyle(document.body).fontFamily}`;
  const widest = Math.min(MAX_NAME_WIDTH, Math.max(0, ...boxes.map((box) => widthOf(box.name))));
  const minPitch = Math.max(base.minPitch, Math.ceil(widest) + PADDING + base.gap);
  return { ...base, minPitch, maxPitch: Math.max(minPitch, base.maxPitch) };
}

/** Returns the number of columns with which this many boxes are drawn largest. @param {number} count @param {Sizes} sizes @param {Room} room */
export function columnsFor(count, { minPitch, rowPitch, top }, room) {
  const fitting = Math.max(3, Math.floor(room.width / minPitch));
  const zoom = (/** @type {number} */ columns) =>
    Math.min(1, room.width / (columns * minPitch), room.height / (top + Math.ceil(count / columns) * rowPitch));
  const best = [1, 2, 3].reduce((best, more) => (zoom(fitting + more) > zoom(best) ? fitting + more : best), fitting);
  return zoom(best) >= MIN_FITTING_ZOOM ? best : fitting;
}

/** Returns the distance between rows, which shrinks before the text does. @param {number} rows @param {Sizes} sizes @param {Room} room */
export const rowPitchFor = (rows, { rowPitch, height, top }, room) =>
  Math.min(rowPitch, Math.max(height + MIN_ROW_GAP, Math.floor((room.height - top) / rows)));

/** Returns true if this many rows fit the window at full size. @param {number} rows @param {Sizes} sizes @param {Room} room */
export const fitsHeight = (rows, sizes, room) => sizes.top + rows * rowPitchFor(rows, sizes, room) <= room.height;

/** Returns the zoom with which a drawing fits. @param {Room} drawing @param {Room} room */
export function fittingZoom(drawing, room) {
  const [wide, high] = [Math.min(1, room.width / drawing.width), room.height / drawing.height];
  return high >= MIN_FITTING_ZOOM ? Math.min(wide, high) : wide;
}
