// One request as a tree of hops, with where its time went.

import { h } from "../core/dom.js";
import { ONCE, poll } from "../core/poll.js";
import { callName } from "../model/calls.js";
import { latency, reasonText } from "../model/format.js";
import { panel } from "./boxes.js";
import { bar } from "./charts.js";
import { commands } from "./commands.js";
import { aside, badge, prose } from "./labels.js";
import { failureReason, statusBadge, subject } from "./request_list.js";
import { empty, loaded, notice, unanswered } from "./states.js";
import { operatorPrompt } from "./tokens.js";

/** @import { Polled } from "../core/poll.js" */

const PHASES = { queue: "in the queue", send: "until sent", wait: "for the response", body: "body" };

/**
 * @param {string} id
 * @param {Api.RequestHop[]} tapped Shown if no sidecar has kept the request.
 */
export function requestPanel(id, tapped = []) {
  /** @type {Polled<Api.RequestTree>} */
  const polled = poll(`/v1/mesh/requests/${encodeURIComponent(id)}`, ONCE);
  const seen = tapped
    .filter((hop) => hop.request_id === id)
    .sort((a, b) => b.duration_ms - a.duration_ms)
    .map((hop) => ({ hop, depth: 0, is_cause: false, is_inferred: false }));
  return panel(
    `Request ${id}`,
    ["request"],
    loaded(polled, (tree) => [
      tree.hops.length > 0 &&
        notice(tree.hops.some(({ hop }) => hop.failed_at) ? "bad" : "info", h("strong", {}, prose(tree.verdict))),
      !tree.hops.length &&
        seen.length > 0 &&
        notice("info", "No sidecar has kept this request. These are its hops in the list, the longest first."),
      hopList(tree.hops.length ? tree.hops : seen),
      unanswered(tree.unanswered),
      tree.local_only && operatorPrompt(),
      tree.hops.length > 0 && commands({ "In a terminal": ["explain", id] }),
    ]),
  );
}

/** @param {Api.TreeHop[]} hops */
function hopList(hops) {
  if (!hops.length)
    return empty("search", "This request was not found", "Sidecars keep only their latest failed and slow requests.");
  const longest = Math.max(...hops.map(({ hop }) => hop.duration_ms));
  const phases = Object.entries(PHASES).filter(([name]) => name !== "queue" || hops.some(({ hop }) => hop.queue_ms));
  return [
    h(
      "ol.tree",
      {},
      hops.map((hop) => hopItem(hop, longest)),
    ),
    h(
      "div.legend",
      {},
      phases.map(([name, label]) => h("span", {}, h("i.dot", { class: name }), label)),
    ),
  ];
}

/**
 * Bars all start at the left, because the clocks of sidecars differ.
 * @param {Api.TreeHop} item
 * @param {number} longest
 */
function hopItem({ hop, depth, is_cause, is_inferred }, longest) {
  const details = [
    callName(hop),
    hop.route && `route ${hop.route}`,
    hop.rule && `rule ${hop.rule}`,
    hop.queue_ms > 0 && `${latency(hop.queue_ms)} in the queue`,
    hop.fault_delay_ms > 0 && `${latency(hop.fault_delay_ms)} of injected delay`,
    hop.mtls && "mutual TLS",
    is_inferred && "linked by time only",
  ];
  const problems = [
    failureReason(hop),
    hop.timer && `${hop.timer} ran out`,
    hop.not_retried && `not retried: ${reasonText(hop.not_retried)}`,
  ];
  /** @type {[keyof typeof PHASES, number][]} */
  const parts = [
    ["send", hop.send_ms - hop.queue_ms],
    ["wait", hop.wait_ms],
    ["body", hop.body_ms],
  ];
  if (hop.queue_ms) parts.unshift(["queue", hop.queue_ms]);
  const times = parts.map(([name, ms]) => `${latency(ms)} ${PHASES[name]}`).join(", ");
  return h(
    "li",
    { class: is_cause && "bad", "aria-level": depth + 1, style: { marginLeft: `${Math.min(depth, 8) * 12}px` } },
    h(
      "div.row",
      {},
      h("strong", {}, hop.node),
      hop.version && badge(hop.version),
      h("span.muted", {}, hop.direction),
      statusBadge(hop),
      is_cause && badge("cause", "bad"),
      h("span.end", {}, latency(hop.duration_ms)),
      h("div.timing", { role: "img", title: times, "aria-label": times }, bar(parts, longest)),
    ),
    h("p.mono", {}, `${hop.method} ${hop.host}${subject(hop)}`),
    aside(details.filter(Boolean).join(" · ")),
    hop.attempts.map(({ node, version, endpoint, result, duration_ms }, index) =>
      aside(
        hop.direction === "inbound" ? "application" : `attempt ${index + 1}`,
        ` at ${node ?? endpoint}${version ? ` (${version})` : ""}: ${reasonText(result)} after ${latency(duration_ms)}`,
      ),
    ),
    h("small", { class: is_cause && "toned" }, problems.filter(Boolean).join(" · ")),
  );
}
