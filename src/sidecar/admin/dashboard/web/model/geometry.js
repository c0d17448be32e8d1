// Turns a layout into coordinates and SVG paths, from left to right or from top to bottom.

import { layOut, neighboursAt } from "./layout.js";

/** @import { Edge } from "./layout.js" */

/** @typedef {{ line: string, arrow: string, label: number[] }} EdgeShape */
/** @typedef {import("./layout.js").Slot} Slot */

export const NODE = { width: 136, height: 52 };
export const LABEL = { width: 74, height: 36 };
const MARGIN = 10;
const ARROW = 7;

/**
 * From left to right, unless that is too wide and the other direction is narrower.
 * @param {Edge[]} edges
 * @param {number} room The available width.
 */
export function place(edges, room) {
  const across = placeAlong("width", edges, room);
  if (across.width * 0.75 <= room) return across;
  const down = placeAlong("height", edges, 0);
  return down.width < across.width ? down : across;
}

/**
 * @param {"width" | "height"} along
 * @param {Edge[]} edges
 * @param {number} room The length to which it may stretch.
 */
function placeAlong(along, edges, room) {
  const other = along === "width" ? "height" : "width";
  const names = [...new Set(edges.flatMap(({ from, to }) => [from, to]))];
  const layout = layOut(names, edges, { node: NODE[other] + 18, label: LABEL[other] + 12, line: 20 });
  // A broad map needs more room for its curves.
  const shortest = (NODE[along] + LABEL[along]) / 2 + Math.min(56, 18 + layout.breadth / 24);
  const step = Math.max(shortest, Math.min(1.5 * shortest, (0.85 * room - NODE[along]) / (layout.layers - 1)));
  /**
   * @param {number} length
   * @param {number} breadth
   */
  const orient = (length, breadth) => (along === "width" ? [length, breadth] : [breadth, length]).map(Math.round);
  /**
   * A point near the centre of a slot.
   * @param {Slot} slot
   */
  const at = (slot, forward = 0, sideways = 0) =>
    orient(MARGIN + NODE[along] / 2 + slot.layer * step + forward, slot.offset + sideways);
  /** @param {Slot} slot */
  const half = (slot) => (slot.layer % 2 ? LABEL : NODE)[along] / 2;

  /**
   * @param {{ slots: Slot[], label: Slot }} edge
   * @returns {EdgeShape}
   */
  const shape = ({ slots, label }) => {
    let [line, arrow] = ["", ""];
    slots.slice(1).forEach((to, index) => {
      const from = slots[index];
      const sign = to.layer - from.layer;
      // A service that calls itself has two lines to one label.
      const loop = slots[0] === slots.at(-1) ? -7 * sign : 0;
      const [out, side] = [port(from, to, NODE[other]) + loop, port(to, from, NODE[other]) + loop];
      const [start, tip] = [sign * half(from), -sign * half(to)];
      const end = index === slots.length - 2 ? tip - sign * ARROW : tip;
      const bend = (sign * step + end - start) / 2;
      line += `${index ? "L" : "M"}${at(from, start, out)}C${at(from, start + bend, out)} ${at(to, end - bend, side)} ${at(to, end, side)}`;
      arrow = `M${at(to, tip, side)}L${at(to, end, side - 5)} ${at(to, end, side + 5)}z`;
    });
    return { line, arrow, label: at(label) };
  };

  const [width, height] = orient(2 * MARGIN + NODE[along] + (layout.layers - 1) * step, layout.breadth);
  return {
    width,
    height,
    nodes: new Map([...layout.nodes].map(([name, slot]) => [name, at(slot)])),
    edges: layout.edges.map(shape),
  };
}

/**
 * Where the line to `neighbour` leaves a slot, from the middle of its side. Lines are spread in their order.
 * @param {Slot} slot
 * @param {Slot} neighbour
 * @param {number} length Of that side.
 */
function port(slot, neighbour, length) {
  const all = [...new Set(neighboursAt(slot, neighbour.layer - slot.layer))].sort((a, b) => a.offset - b.offset);
  return (all.indexOf(neighbour) - (all.length - 1) / 2) * Math.min(18, (length - 14) / all.length);
}
