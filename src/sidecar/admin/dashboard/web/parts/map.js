// The map of services and calls.

import { h } from "../core/dom.js";
import { currentPage, link, linkHere, param } from "../core/location.js";
import { callName, isFailing, mostImportant, serviceName } from "../model/calls.js";
import { latency, number, percent, rate } from "../model/format.js";
import { causesAt, healthSummary, isProblem, serviceState, toneOf } from "../model/health.js";
import { LABEL, NODE, place } from "../model/geometry.js";
import { icon } from "./icons.js";

/** @import { Params } from "../core/location.js" */
/** @import { Call } from "../model/calls.js" */

/** More cannot be read at a glance. */
const MAX_CALLS = 24;
/** Below this scale the map scrolls. */
const MIN_SCALE = 0.7;
/** Characters in a line of a name. */
const LINE = 13;
/** @type {Set<string>} */
let shownBefore = new Set();

/**
 * @param {Api.MeshStatus} mesh
 * @param {Call[]} calls
 * @param {number} share The part of the page's width that the map has on a wide screen.
 */
export function serviceMap(mesh, calls, share) {
  const shown = mostImportant(calls, MAX_CALLS, shownBefore);
  shownBefore = new Set(shown.map(({ id }) => id));
  // As in frame.css.
  const room = innerWidth > 1100 ? (innerWidth - 260) * share : innerWidth - 60;
  const { width, height, nodes, edges } = place(shown, room);
  const scale = Math.min(1.1, Math.max(0.9, (innerHeight - 250) / height));
  const style = { maxWidth: `${width * scale}px`, minWidth: `${width * MIN_SCALE}px` };
  return [
    shown.length < calls.length &&
      h(
        "p.legend",
        {},
        `${shown.length} of ${number(calls.length)} calls: the failing ones, then the busiest. Focus on a service for others.`,
      ),
    h(
      "div.map",
      {},
      h(
        "svg",
        { viewBox: `0 0 ${width} ${height}`, style, role: "group", "aria-label": "Services and their calls" },
        shown.map((call, index) => edge(call, edges[index])),
        [...nodes].map(([name, point]) => node(mesh, name, point)),
      ),
    ),
    h(
      "div.legend",
      {},
      h("span", {}, h("i.stroke"), "rate and p99"),
      h("span", {}, h("i.stroke.bad"), "failing or affected"),
      h("span", {}, icon("lock"), "mutual TLS"),
    ),
  ];
}

/**
 * A link that selects something on the topology page.
 * @param {Params} selection
 */
export function selectionLink(selection) {
  if (currentPage() !== "topology") return link("topology", selection);
  return linkHere({ from: null, to: null, service: null, request: null, ...selection });
}

/**
 * @param {Call} call
 * @param {import("../model/geometry.js").EdgeShape} shape
 */
function edge(call, { line, arrow, label }) {
  const { from, to, traffic } = call;
  const [first, second] = [rate(traffic?.rate ?? 0), outcome(call)];
  const description = `${callName(call)}: ${first}, ${second}${traffic?.mtls ? ", mutual TLS" : ""}`;
  const isSelected = param("from") === from && param("to") === to;
  const thickness = 1.2 + Math.min(2, Math.log10(1 + (traffic?.rate ?? 0)) / 2);
  return h(
    "a.edge",
    {
      key: call.id,
      href: selectionLink({ from, to }),
      class: isFailing(call) && "bad",
      "aria-current": isSelected,
    },
    h("title", {}, description),
    h("path.reach", { d: line }),
    h("path.line", { d: line, "stroke-width": thickness.toFixed(1) }),
    h("path.arrow", { d: arrow }),
    h(
      "g",
      { transform: `translate(${label})` },
      h("rect", { x: -LABEL.width / 2, y: -LABEL.height / 2, ...LABEL, rx: 8 }),
      traffic?.mtls && icon("lock", { x: -8 - first.length * 3.4, y: -13, width: 11, height: 11 }),
      h("text.title", { x: traffic?.mtls ? 7 : 0, y: -3 }, first),
      h("text", { y: 11 }, second),
    ),
  );
}

/** @param {Call} call */
function outcome({ traffic, effect }) {
  if (traffic?.failed) return `${percent(traffic.failed, traffic.requests)} fail`;
  if (effect) return "affected";
  if (traffic?.open && (traffic.tcp || !traffic.requests)) return `${number(traffic.open)} open`;
  if (!traffic?.requests) return "idle";
  return traffic.tcp ? "TCP" : latency(traffic.p99_ms);
}

/**
 * @param {Api.MeshStatus} mesh
 * @param {string} name
 * @param {number[]} centre
 */
function node(mesh, name, [x, y]) {
  const service = mesh.services.find((one) => one.name === name);
  const cause = causesAt(mesh, name).find(isProblem);
  const tone = toneOf(cause?.severity ?? (service ? serviceState(service) : "unknown"));
  const title = serviceName(name);
  const lines = wrap(title);
  const stranger = name === "anonymous" ? "no identity" : "no instances";
  const health = service ? healthSummary(service.instances) : stranger;
  const props = { key: name, class: tone, transform: `translate(${x - NODE.width / 2} ${y - NODE.height / 2})` };
  const target = name && {
    href: selectionLink({ service: name }),
    "aria-current": param("service") === name,
  };
  return h(
    name ? "a.node" : "g.node",
    { ...props, ...target },
    h("title", {}, `${title}: ${health}${cause ? `, ${cause.condition}` : ""}`),
    h("rect", { ...NODE, rx: 10 }),
    icon(tone, { x: 10, y: 18 }),
    lines.map((line, index) =>
      h("text.title", { x: 33, y: lines.length > 1 ? 17 + 13 * index : 23, class: title.length > 10 && "tight" }, line),
    ),
    h("text", { x: 33, y: lines.length > 1 ? 44 : 39 }, health),
  );
}

/**
 * At most two lines, broken after a dot or hyphen if both then fit.
 * @param {string} name
 */
function wrap(name) {
  if (name.length <= LINE) return [name];
  const boundary = 1 + Math.max(name.lastIndexOf(".", LINE - 1), name.lastIndexOf("-", LINE - 1));
  const cut = name.length - boundary <= LINE ? boundary : LINE;
  return [name.slice(0, cut), name.length - cut > LINE ? `…${name.slice(1 - LINE)}` : name.slice(cut)];
}
