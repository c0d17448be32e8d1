// The calls from one service to another: why they fail, their figures, and the latest failures.

import { h } from "../core/dom.js";
import { link, withQuery } from "../core/location.js";
import { poll } from "../core/poll.js";
import { callName, causesBehind } from "../model/calls.js";
import { latency, number, rate, reasonText } from "../model/format.js";
import { causesAt, isProblem } from "../model/health.js";
import { isMeasuring } from "../model/mesh.js";
import { facts, panel, section } from "./boxes.js";
import { causeList } from "./causes.js";
import { aside } from "./labels.js";
import { requestTable } from "./request_list.js";
import { loaded, notice } from "./states.js";
import { table } from "./table.js";
import { operatorPrompt } from "./tokens.js";
import { queueing, success, throughput, trafficColumns } from "./traffic.js";
import { versionSection } from "./versions.js";

/** @import { Polled } from "../core/poll.js" */
/** @import { Call } from "../model/calls.js" */

/**
 * @param {Api.MeshStatus} mesh
 * @param {Call[]} calls
 * @param {Call} call
 */
export function callPanel(mesh, calls, call) {
  const { from, to, traffic } = call;
  const causes = call.causes.length ? call.causes : causesAt(mesh, to).filter(isProblem);
  const behind = !causes.length && traffic?.failed ? causesBehind(calls, to) : [];
  return panel(
    callName(call),
    ["from", "to"],
    causeList(causes),
    behind.length > 0 && section(`Probable cause, behind ${to}`, causeList(behind)),
    !causes.length && !behind.length && traffic && traffic.failed > 0 && unexplained(traffic),
    traffic &&
      facts({
        [traffic.tcp ? "Connections" : "Rate"]: rate(traffic.rate),
        Success: success(traffic),
        p99: latency(traffic.p99_ms),
        ...(queueing(traffic) ? { "On average": queueing(traffic) } : {}),
        ...(throughput(traffic) ? { Open: number(traffic.open), Bytes: throughput(traffic) } : {}),
        "Mutual TLS": traffic.mtls ? "yes" : "no",
      }),
    versionSection(mesh, to, [call]),
    section("By instance and route", instanceTable(call)),
    section("Latest failed and slow requests", latestFailures(call)),
    h(
      "div.row.padded",
      {},
      h("a.button", { href: link("requests", { from, to }) }, "Watch live requests"),
      to && h("a.button", { href: link("access", { from, to }) }, "Access rules"),
    ),
  );
}

/** @param {Api.TrafficRow} traffic */
function unexplained({ failed, requests, reason }) {
  return notice(
    "bad",
    h("strong", {}, `${number(failed)} of ${number(requests)} failed`, reason && `, most often: ${reasonText(reason)}`),
    h("p", {}, "No member reports a cause for it. A request below shows where it failed."),
  );
}

/** @param {Call} call */
function instanceTable({ from, to }) {
  /** @type {Polled<Api.Traffic>} */
  const polled = poll(withQuery("/v1/mesh/traffic", { by: "instance", from, to }));
  /** @param {Api.TrafficRow} row */
  const cell = (row) => [
    h("strong", {}, row.instance || "(none chosen)"),
    aside(
      [
        row.version && `version ${row.version}`,
        row.route && `route ${row.route}`,
        row.port && `port ${row.port}`,
        queueing(row),
        throughput(row),
        row.reason && reasonText(row.reason),
      ]
        .filter(Boolean)
        .join(" · "),
    ),
  ];
  return loaded(polled, (traffic) => {
    const none = isMeasuring(traffic) ? "Measuring…" : "No request has ended in the last seconds.";
    // An empty `to` is no filter for the API.
    const rows = traffic.items.filter((row) => row.to === to);
    return table(
      "Traffic by instance",
      rows,
      { key: (row) => `${row.route} ${row.instance} ${row.tcp} ${row.port}`, none, first: 10 },
      [{ title: "Instance", kind: "long", cell }, ...trafficColumns((/** @type {Api.TrafficRow} */ row) => row)],
    );
  });
}

/** @param {Call} call */
function latestFailures({ from, to }) {
  /** @type {Polled<Api.RequestList>} */
  const polled = poll(withQuery("/v1/mesh/requests", { from, to }));
  return loaded(polled, (list) => [
    list.local_only && operatorPrompt(),
    requestTable("Failures of this call", onePerRequest(list.items.filter((hop) => hop.to === to)), {
      none: !list.local_only && "None.",
      isCompact: true,
      first: 5,
    }),
  ]);
}

/**
 * Both ends of a call keep it. The caller's record stays, because it has the outcome after all attempts.
 * @param {Api.RequestHop[]} hops
 */
function onePerRequest(hops) {
  const sent = new Set(hops.filter((hop) => hop.direction === "outbound").map((hop) => hop.request_id));
  return hops.filter((hop) => hop.direction === "outbound" || !hop.request_id || !sent.has(hop.request_id));
}
