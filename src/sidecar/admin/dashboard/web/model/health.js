// How good or bad the states in the API's documents are.

/** @typedef {"good" | "warn" | "bad" | "info" | "plain"} Tone */

/** @type {[Tone, string[]][]} */
const STATES = [
  [
    "bad",
    ["error", "down", "dead", "certificate_invalid", "rolled_back", "withdrawn", "deny", "rejected", "quarantined"],
  ],
  [
    "warn",
    [
      "warning",
      "degraded",
      "suspect",
      "overloaded",
      "paused",
      "partly",
      "audit",
      "candidate",
      "searching",
      "no answer",
      "behind",
    ],
  ],
  ["info", ["note", "affected", "running", "starting", "draining", "leader", "answered"]],
  ["good", ["healthy", "ready", "alive", "promoted", "done", "allow", "forwarded"]],
];

/**
 * @param {string} state
 * @returns {Tone}
 */
export function toneOf(state) {
  return STATES.find(([, states]) => states.includes(state))?.[0] ?? "plain";
}

/**
 * For sorting: the worst state is the lowest.
 * @param {string} state
 */
export function stateRank(state) {
  return ["bad", "warn", "info", "plain", "good"].indexOf(toneOf(state));
}

/** @param {Api.InstanceStatus[]} instances */
export function countHealthy(instances) {
  return instances.filter(({ state }) => state === "healthy").length;
}

/**
 * An instance that only passes on the failures of another service is not counted against its own.
 * @param {Api.InstanceStatus[]} instances
 */
export function healthSummary(instances) {
  const affected = instances.filter(({ state }) => state === "affected").length;
  const healthy = countHealthy(instances);
  if (affected && affected + healthy === instances.length) return `${affected} affected`;
  // They still serve, which "0 healthy" would deny.
  if (instances.length && instances.every(({ state }) => state === "degraded")) return `${instances.length} degraded`;
  return `${healthy + affected} of ${instances.length} healthy`;
}

/** @param {Api.ServiceStatus} service */
export function serviceState({ instances }) {
  const states = instances.map(({ state }) => state);
  if (states.every((state) => state === "down")) return "down";
  if (states.every((state) => state === states[0])) return states[0];
  if (states.some((state) => !["healthy", "draining", "affected"].includes(state))) return "degraded";
  return states.includes("affected") ? "affected" : "healthy";
}

/**
 * The causes at the instances of a service. Without those of the store, which every member may report.
 * @param {Api.MeshStatus} mesh
 * @param {string} name
 */
export function causesAt(mesh, name) {
  const nodes = new Set(mesh.members.filter(({ service }) => service === name).map(({ node }) => node));
  return mesh.causes.filter(
    (cause) => !isAboutStore(cause) && (cause.service === name || cause.nodes.some((node) => nodes.has(node))),
  );
}

/** @param {Api.Cause} cause */
export function isAboutStore(cause) {
  return cause.condition.startsWith("store-");
}

/** @param {Api.Cause} cause */
export function harmsStore(cause) {
  return [cause, ...(cause.consequences ?? [])].some(({ condition }) => condition.startsWith("store-"));
}

/** @param {Api.Cause} cause */
export function isProblem(cause) {
  return cause.severity !== "note";
}
