// The map of services and calls.

import { h } from "../core/dom.js";
import { currentPage, link, linkHere, param } from "../core/location.js";
import { callName, isFailing, isSlow, mostImportant, serviceName } from "../model/calls.js";
import { latency, number, percent, rate } from "../model/format.js";
import { causesAt, healthSummary, isProblem, serviceState, toneOf } from "../model/health.js";
import { LABEL, NODE, place } from "../model/geometry.js";
import { divideCall, versionsOf } from "../model/versions.js";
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
  const chosen = mostImportant(calls, MAX_CALLS, shownBefore);
  shownBefore = new Set(chosen.map(({ id }) => id));
  const shown = chosen.flatMap((call) => divideCall(call, (name) => isOpen(mesh, name)));
  // As in frame.css.
  const room = innerWidth > 1100 ? (innerWidth - 260) * share : innerWidth - 60;
  const { width, height, nodes, edges } = place(shown, room);
  const scale = Math.min(1.1, Math.max(0.9, (innerHeight - 250) / height));
  const style = { maxWidth: `${width * scale}px`, minWidth: `${width * MIN_SCALE}px` };
  return [
    chosen.length < calls.length &&
      h(
        "p.legend",
        {},
        `${chosen.length} of ${number(calls.length)} calls: the failing ones, then the busiest. Focus on a service for others.`,
      ),
    h(
      "div.map",
      {},
      h(
        "svg",
        { viewBox: `0 0 ${width} ${height}`, style, role: "group", "aria-label": "Services and their calls" },
        shown.map((call, index) => edge(call, edges[index])),
        [...nodes].map(([name, point]) => node(mesh, name, point)),
        toggles(mesh, nodes),
      ),
    ),
    h(
      "div.legend",
      {},
      h("span", {}, h("i.stroke"), "rate and p99"),
      h("span", {}, h("i.stroke.warn"), "p99 of 1 s or more"),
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

/** @param {"open" | "closed"} list */
function listed(list) {
  return param(list).split(",").filter(Boolean);
}

/**
 * Whether the map shows the versions of a service. It does so by itself if one of them has a problem.
 * @param {Api.MeshStatus} mesh
 * @param {string} name
 */
function isOpen(mesh, name) {
  const isBlamed = mesh.causes.some((cause) => cause.version && cause.service === name && isProblem(cause));
  return listed("open").includes(name) || (isBlamed && !listed("closed").includes(name));
}

/**
 * For each service with several versions, a link on its first box that opens or closes it.
 * @param {Api.MeshStatus} mesh
 * @param {Map<string, number[]>} nodes
 */
function toggles(mesh, nodes) {
  return [...Map.groupBy(nodes, ([box]) => box.split(" ")[0])].map(([name, boxes]) => {
    const count = versionsOf(mesh.services.find((service) => service.name === name)).size;
    const opens = !isOpen(mesh, name);
    if (count < 2 && boxes[0][0] === name) return null;
    const [x, y] = boxes.map(([, point]) => point).sort((a, b) => a[1] - b[1] || a[0] - b[0])[0];
    /**
     * @param {"open" | "closed"} list
     * @param {boolean} has
     */
    const changed = (list, has) => [...listed(list).filter((other) => other !== name), ...(has ? [name] : [])].join();
    const text = opens ? `${count} versions` : "join versions";
    return h(
      "a.toggle",
      {
        key: `versions of ${name}`,
        href: linkHere({ open: changed("open", opens), closed: changed("closed", !opens) }),
        transform: `translate(${x + NODE.width / 2 - 44} ${y - NODE.height / 2})`,
        "aria-label": `${text} of ${name}`,
      },
      h("rect", { x: -39, y: -8, width: 78, height: 16, rx: 8 }),
      h("text", { y: 3.5 }, text),
    );
  });
}

/**
 * @param {Call & { whole: Call }} call
 * @param {import("../model/geometry.js").EdgeShape} shape
 */
function edge(call, { line, arrow, label }) {
  const [{ traffic }, { from, to }] = [call, call.whole];
  const [first, second] = [rate(traffic?.rate ?? 0), outcome(call)];
  const description = `${callName(call)}: ${first}, ${second}${traffic?.mtls ? ", mutual TLS" : ""}`;
  const isSelected = param("from") === from && param("to") === to;
  const thickness = 1.2 + Math.min(2, Math.log10(1 + (traffic?.rate ?? 0)) / 2);
  return h(
    "a.edge",
    {
      key: call.id,
      href: selectionLink({ from, to }),
      class: isFailing(call) ? "bad" : isSlow(call) && "warn",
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
  // For a call that is only slow, its latency says more.
  if (effect && !(traffic?.p99_ms && traffic.p99_ms >= 100)) return "affected";
  if (traffic?.open && (traffic.tcp || !traffic.requests)) return `${number(traffic.open)} open`;
  if (!traffic?.requests) return "idle";
  return traffic.tcp ? "TCP" : latency(traffic.p99_ms);
}

/**
 * @param {Api.MeshStatus} mesh
 * @param {string} box A service, or one of its versions.
 * @param {number[]} centre
 */
function node(mesh, box, [x, y]) {
  const [name, version] = box.split(" ");
  const whole = mesh.services.find((one) => one.name === name);
  const instances = version ? versionsOf(whole).get(version) : whole?.instances;
  const service = instances && { name, instances };
  /** @param {Api.Cause} cause */
  const isHere = ({ nodes }) => !version || instances?.some((instance) => nodes.includes(instance.name));
  const cause = causesAt(mesh, name).filter(isHere).find(isProblem);
  const tone = toneOf(cause?.severity ?? (service ? serviceState(service) : "unknown"));
  const title = serviceName(box);
  const lines = version && title.length > LINE ? [name, version].map(shorten) : wrap(title);
  const stranger = name === "anonymous" ? "no identity" : "no instances";
  const health = service ? healthSummary(service.instances) : stranger;
  const props = { key: box, class: tone, transform: `translate(${x - NODE.width / 2} ${y - NODE.height / 2})` };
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

/** @param {string} text */
function shorten(text) {
  return text.length > LINE ? `${text.slice(0, LINE - 1)}…` : text;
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
