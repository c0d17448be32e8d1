// The status and the traffic of the mesh, with what this tab has seen of it before.

import { request } from "../core/api.js";
import { NORMAL, poll } from "../core/poll.js";
import { callId, mergeRows, sum } from "./calls.js";

/** @import { Polled } from "../core/poll.js" */

/** @typedef {{ at: number, rate: number, failed: number, p99: number }} Sample */
/** @typedef {Api.Traffic & { history: Sample[], lastSeen: Map<string, number> }} Traffic */

/** How long samples and idle calls are kept. Rare calls would otherwise come and go. */
const MEMORY_MS = 120_000;
const CLOSED = { open: 0, bytes_in_per_second: 0, bytes_out_per_second: 0 };
const UNTIMED = { p50_ms: null, p99_ms: null, mean_queue_ms: null, mean_work_ms: null };
const IDLE = { ...CLOSED, ...UNTIMED, rate: 0, requests: 0, failed: 0, denied: 0, reason: null };
const TRAFFIC = "/v1/mesh/traffic?by=service";

/**
 * @param {number} [every]
 * @returns {Polled<Api.MeshStatus>}
 */
export function pollMesh(every) {
  return poll("/v1/mesh/status", every);
}

/** @returns {Polled<Traffic>} */
export function pollTraffic() {
  return poll(TRAFFIC, NORMAL, loadTraffic);
}

/**
 * Whether it is too early to say that there is no traffic.
 * @param {Api.Traffic | undefined} traffic
 */
export function isMeasuring(traffic) {
  return !traffic || traffic.window_seconds < 1;
}

/**
 * @param {Polled<Traffic>} last
 * @returns {Promise<Traffic>}
 */
async function loadTraffic({ data: last }) {
  /** @type {Api.Traffic} */
  const traffic = await request(TRAFFIC);
  const now = Date.now();
  const items = mergeRows(traffic.items);
  const lastSeen = new Map(items.map((row) => [callId(row), now]));
  for (const row of last?.items ?? []) {
    const seen = last?.lastSeen.get(callId(row)) ?? 0;
    if (lastSeen.has(callId(row)) || now - seen > MEMORY_MS) continue;
    lastSeen.set(callId(row), seen);
    items.push({ ...row, ...IDLE, rows: [] });
  }
  const history = last?.history.filter(({ at }) => now - at < MEMORY_MS) ?? [];
  if (!isMeasuring(traffic)) {
    const p99 = items.reduce((highest, row) => Math.max(highest, row.p99_ms ?? 0), 0);
    history.push({
      at: now,
      rate: sum(items, "rate"),
      failed: sum(items, "failed") / (sum(items, "requests") || 1),
      p99,
    });
  }
  return { ...traffic, items, history, lastSeen };
}
