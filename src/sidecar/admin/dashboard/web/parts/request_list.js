// A table of requests; each opens as a tree.

import { h } from "../core/dom.js";
import { linkHere, param } from "../core/location.js";
import { callName } from "../model/calls.js";
import { bytes, latency, reasonText } from "../model/format.js";
import { aside, badge, time } from "./labels.js";
import { table } from "./table.js";

/** @import { Child } from "../core/dom.js" */

/** @param {Api.RequestHop} hop */
export function statusBadge({ status, grpc_status, failed_at, connection }) {
  if (connection) return badge(connection.state, failed_at ? "bad" : "good");
  const text = grpc_status ? `gRPC ${grpc_status}` : String(status || "none");
  if (failed_at || !status || status >= 500) return badge(text, "bad");
  return badge(text, status >= 400 ? "warn" : "good");
}

/**
 * The path of a request, or the port and the bytes of a connection. A host outside the mesh comes before them.
 * @param {Api.RequestHop} hop
 */
export function subject({ to, host, path, connection }) {
  const outside = to === "passthrough" ? host : "";
  if (!connection) return `${outside}${path}`;
  const port = connection.port ? `port ${connection.port}, ` : "";
  return `${outside && `${outside}, `}${port}${bytes(connection.bytes_in)} up, ${bytes(connection.bytes_out)} down`;
}

/**
 * Why it failed, unless the status says it all.
 * @param {Api.RequestHop} hop
 */
export function failureReason({ reason, connection, rate_limit }) {
  if (rate_limit) return `rate limit ${rate_limit}`;
  return !reason || [connection?.state, "status", "grpc_status"].includes(reason) ? null : reasonText(reason);
}

/**
 * @param {string} name
 * @param {Api.RequestHop[]} hops The oldest first.
 * @param {{ none: Child, isCompact: boolean, first?: number }} options
 */
export function requestTable(name, hops, { none, isCompact, first }) {
  const selected = param("request");
  /** @param {Api.RequestHop} hop */
  const key = (hop) => [hop.at, hop.node, hop.direction, hop.request_id, hop.connection?.state].join();
  /** @param {Api.RequestHop} hop */
  const cell = (hop) => {
    const request = hop.request_id || hop.trace_id;
    const text = `${hop.method} ${subject(hop)}`;
    return [
      request ? h("a.mono", { href: linkHere({ request }) }, text) : h("span.mono", {}, text),
      isCompact && aside([`${hop.node} ${hop.direction}`, failureReason(hop)].filter(Boolean).join(" · ")),
    ];
  };
  return table(
    name,
    hops.toReversed(),
    { key, none, first, isSelected: (hop) => selected !== "" && hop.request_id === selected },
    [
      { title: "Request", kind: "long", cell },
      {
        title: "Status",
        kind: "state",
        cell: (hop) => [statusBadge(hop), !isCompact && h("span.muted", {}, " ", failureReason(hop))],
      },
      !isCompact && { title: "Call", cell: callName },
      !isCompact && { title: "Seen at", cell: (hop) => [hop.node, h("span.muted", {}, " ", hop.direction)] },
      !isCompact && { title: "Route", cell: (hop) => hop.route },
      { title: "Duration", kind: "number", cell: (hop) => latency(hop.duration_ms), sort: (hop) => hop.duration_ms },
      { title: "Time", kind: "number", cell: (hop) => time(hop.at), sort: (hop) => Date.parse(hop.at) },
    ],
  );
}
