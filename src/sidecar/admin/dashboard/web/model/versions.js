// Divides services and their calls by the tag `version`.

import { callId, mergeRows } from "./calls.js";
import { compareNames } from "./format.js";

/** @import { Call } from "./calls.js" */

/**
 * A service's instances by version, sorted. Those without the tag have the empty one.
 * @param {Api.ServiceStatus | undefined} service
 */
export function versionsOf(service) {
  const groups = Map.groupBy(service?.instances ?? [], ({ version }) => version ?? "");
  return new Map([...groups].sort(([a], [b]) => compareNames(a, b)));
}

/**
 * The name of a box on the map. Names of services have no spaces.
 * @param {string} service
 * @param {string | null | undefined} version
 */
export function boxName(service, version) {
  return version ? `${service} ${version}` : service;
}

/**
 * The parts of a row for each called version.
 * @param {Api.TrafficRow} row
 */
export function byVersion(row) {
  return row.versions?.length ? row.versions.map((part) => ({ ...part, caller_version: row.caller_version })) : [row];
}

/**
 * The lines of a call between the boxes of the map. Each has the call's own ends as `whole`.
 * @param {Call} call
 * @param {(service: string) => boolean} isOpen
 * @returns {(Call & { whole: Call })[]}
 */
export function divideCall(call, isOpen) {
  const [opensCaller, opensCalled] = [isOpen(call.from), isOpen(call.to)];
  const parts = (call.traffic?.rows ?? [])
    .flatMap((row) => (opensCaller && row.caller_versions?.length ? row.caller_versions : [row]))
    .flatMap((row) => (opensCalled ? byVersion(row) : [row]))
    .map((row) => ({
      ...row,
      from: boxName(row.from, opensCaller ? row.caller_version : null),
      to: boxName(row.to, opensCalled ? row.version : null),
    }));
  if (!parts.length || !(opensCaller || opensCalled)) return [{ ...call, whole: call }];
  return mergeRows(parts).map((traffic) => {
    const { from, to, version } = traffic;
    // The problem of one version says nothing about the others.
    const causes = call.causes.filter(
      (cause) => !opensCalled || !cause.version || cause.service !== call.to || cause.version === version,
    );
    return { id: callId(traffic), from, to, traffic, causes, effect: causes[0] && call.effect, whole: call };
  });
}
