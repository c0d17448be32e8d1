// Rates, failures and latencies in tables.

import { h } from "../core/dom.js";
import { callName, isFailing } from "../model/calls.js";
import { bytes, latency, NONE, number, percent, rate, reasonText } from "../model/format.js";
import { isMeasuring } from "../model/mesh.js";
import { aside } from "./labels.js";
import { selectionLink } from "./map.js";
import { empty } from "./states.js";
import { table } from "./table.js";

/** @import { Child } from "../core/dom.js" */
/** @import { Call } from "../model/calls.js" */
/** @import { Column } from "./table.js" */

/** @param {{ requests: number, failed: number }} figures */
export function success({ requests, failed }) {
  const text = percent(requests - failed, requests);
  return failed ? h("strong.toned.bad", {}, text) : text;
}

/**
 * What flows over the TCP connections and tunnels of a row; empty if it has none.
 * @param {Api.TrafficRow} row
 */
export function throughput({ tcp, open, bytes_in_per_second, bytes_out_per_second }) {
  return tcp || open ? `${bytes(bytes_in_per_second)}/s up, ${bytes(bytes_out_per_second)}/s down` : "";
}

/**
 * How the time of a row divides; empty if none of its requests has waited for a slot.
 * @param {Api.TrafficRow} row
 */
export function queueing({ mean_queue_ms, mean_work_ms }) {
  if (typeof mean_queue_ms !== "number") return "";
  return `${latency(mean_queue_ms)} in the queue${mean_work_ms ? `, ${latency(mean_work_ms)} of work` : ""}`;
}

/**
 * @template T
 * @param {(row: T) => Api.TrafficRow | undefined} trafficOf
 * @returns {Column<T>[]}
 */
export function trafficColumns(trafficOf) {
  /**
   * @param {string} title
   * @param {(row: Api.TrafficRow) => Child} text
   * @param {(row: Api.TrafficRow) => number | null} value
   * @returns {Column<T>}
   */
  const column = (title, text, value) => ({
    title,
    kind: "number",
    cell: (row) => {
      const traffic = trafficOf(row);
      return traffic && text(traffic);
    },
    sort: (row) => {
      const traffic = trafficOf(row);
      return (traffic && value(traffic)) || 0;
    },
  });
  return [
    column(
      "Rate",
      (row) => rate(row.rate),
      (row) => row.rate,
    ),
    column("Success", success, (row) => 1 - row.failed / row.requests),
    column(
      "p50",
      (row) => latency(row.p50_ms),
      (row) => row.p50_ms,
    ),
    column(
      "p99",
      (row) => latency(row.p99_ms),
      (row) => row.p99_ms,
    ),
    column(
      "Open",
      (row) => (row.tcp || row.open ? number(row.open) : NONE),
      (row) => row.open,
    ),
  ];
}

/**
 * @param {string} name
 * @param {Call[]} calls
 */
export function callTable(name, calls) {
  const rows = calls.toSorted((a, b) => Number(isFailing(b)) - Number(isFailing(a)));
  /** @param {Call} call */
  const cell = ({ from, to, traffic, effect }) => [
    h("a", { href: selectionLink({ from, to }) }, callName({ from, to })),
    aside(traffic?.reason ? reasonText(traffic.reason) : (effect ?? (traffic && throughput(traffic)))),
    aside(traffic && queueing(traffic)),
  ];
  return table(name, rows, { key: ({ id }) => id, none: "No calls seen.", first: 15 }, [
    { title: "Call", kind: "long", cell, sort: callName },
    ...trafficColumns((/** @type {Call} */ call) => call.traffic),
  ]);
}

/** @param {Api.Traffic | undefined} traffic */
export function noTraffic(traffic) {
  return isMeasuring(traffic)
    ? empty("overview", "Measuring…", "Sidecars count calls only while somebody looks.")
    : empty(
        "topology",
        "No calls right now",
        "They appear here as soon as a request or a connection passes a sidecar.",
      );
}
