// Joins traffic and causes to the calls between services, and chooses those that a map can show.

/** @typedef {Api.TrafficRow & { rows?: Api.TrafficRow[] }} Sum `rows` are those that it adds up. */
/** @typedef {{ id: string, from: string, to: string, traffic?: Sum, effect?: string, causes: Api.Cause[] }} Call */

/** @param {{ from: string, to: string }} call */
export function callId({ from, to }) {
  return JSON.stringify([from, to]);
}

/** @param {string} name Empty for requests that were answered before a service was chosen. */
export function serviceName(name) {
  return name || "(no service)";
}

/** @param {{ from: string, to: string }} call */
export function callName({ from, to }) {
  return `${from} → ${serviceName(to)}`;
}

/** @param {Call} call */
export function isFailing(call) {
  return call.causes.length > 0 || Boolean(call.traffic?.failed);
}

/**
 * Whether it is too slow for somebody who waits for it.
 * @param {Call} call
 */
export function isSlow(call) {
  return (call.traffic?.p99_ms ?? 0) >= 1000;
}

/**
 * @param {Api.TrafficRow[]} rows
 * @param {"rate" | "requests" | "failed" | "denied" | "open" | "bytes_in_per_second" | "bytes_out_per_second"} field
 */
export function sum(rows, field) {
  return rows.reduce((total, row) => total + (row[field] ?? 0), 0);
}

/**
 * One row for each pair of services, which may use HTTP and several TCP ports at once.
 * @param {Api.TrafficRow[]} rows
 */
export function mergeRows(rows) {
  return [...Map.groupBy(rows, callId).values()].map(joinRows);
}

/**
 * Percentiles cannot be added, so the sum has the highest.
 * @param {Api.TrafficRow[]} rows At least one.
 * @returns {Sum}
 */
export function joinRows(rows) {
  /** @param {"p50_ms" | "p99_ms"} field */
  const highest = (field) => Math.max(...rows.map((row) => row[field] ?? 0)) || null;
  return {
    ...(rows.find((row) => !row.tcp) ?? rows[0]),
    rows,
    rate: sum(rows, "rate"),
    requests: sum(rows, "requests"),
    failed: sum(rows, "failed"),
    denied: sum(rows, "denied"),
    open: sum(rows, "open"),
    p50_ms: highest("p50_ms"),
    p99_ms: highest("p99_ms"),
    bytes_in_per_second: sum(rows, "bytes_in_per_second"),
    bytes_out_per_second: sum(rows, "bytes_out_per_second"),
    reason: rows.find((row) => row.reason)?.reason ?? null,
    mtls: rows.every((row) => row.mtls),
  };
}

/**
 * Includes calls without traffic that suffer from a cause: stuck requests never end.
 * @param {Api.TrafficRow[]} rows
 * @param {Api.Cause[]} causes
 */
export function joinCalls(rows, causes) {
  /** @type {Map<string, Call>} */
  const calls = new Map();
  /** @param {{ from: string, to: string }} ends */
  const callOf = ({ from, to }) => {
    const id = callId({ from, to });
    const call = calls.get(id) ?? { id, from, to, causes: [] };
    calls.set(id, call);
    return call;
  };
  for (const row of rows) callOf(row).traffic = row;
  for (const cause of causes) {
    for (const effect of cause.effects) {
      const call = callOf(effect);
      call.effect ??= effect.text;
      if (!call.causes.includes(cause)) call.causes.push(cause);
    }
  }
  return [...calls.values()].sort((a, b) => (a.id < b.id ? -1 : 1));
}

/**
 * The causes of the failing calls behind a service, the nearest first. Traffic shows failures before a cause lists them.
 * @param {Call[]} calls
 * @param {string} service
 */
export function causesBehind(calls, service) {
  const outgoing = Map.groupBy(calls.filter(isFailing), ({ from }) => from);
  const reached = new Set(outgoing.get(service));
  for (const { to } of reached) for (const next of outgoing.get(to) ?? []) reached.add(next);
  return [...new Set([...reached].flatMap(({ causes }) => causes))];
}

/**
 * Those with a cause, then other failing ones, then the busiest.
 * @param {Call[]} calls
 * @param {number} limit
 * @param {Set<string>} shown These count twice, so that the map does not change with each answer.
 */
export function mostImportant(calls, limit, shown) {
  if (calls.length <= limit) return calls;
  /** @param {Call} call */
  const urgency = (call) => Math.sign(call.causes.length) + Number(isFailing(call));
  /** @param {Call} call */
  const weight = (call) => ((call.traffic?.rate ?? 0) + (call.traffic?.open ?? 0)) * (shown.has(call.id) ? 2 : 1);
  const chosen = new Set(calls.toSorted((a, b) => urgency(b) - urgency(a) || weight(b) - weight(a)).slice(0, limit));
  return calls.filter((call) => chosen.has(call)).sort((a, b) => b.causes.length - a.causes.length);
}
