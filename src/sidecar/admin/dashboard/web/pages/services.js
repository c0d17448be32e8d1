// All services, the worst first, with the reason for each instance that is not healthy.

import { h } from "../core/dom.js";
import { linkHere, param } from "../core/location.js";
import { joinCalls, sum } from "../model/calls.js";
import { count, latency, number, rate } from "../model/format.js";
import { healthSummary, serviceState, stateRank, toneOf } from "../model/health.js";
import { pollMesh, pollTraffic } from "../model/mesh.js";
import { card, split } from "../parts/boxes.js";
import { filterBox, filtered } from "../parts/forms.js";
import { aside, prose, stateBadge } from "../parts/labels.js";
import { servicePanel } from "../parts/service_panel.js";
import { empty, failure, loaded, unanswered } from "../parts/states.js";
import { table } from "../parts/table.js";
import { success } from "../parts/traffic.js";

const [MAX_DOTS, MAX_REASONS] = [12, 3];

export function servicesPage() {
  const { data, error } = pollTraffic();
  const [traffic, selected] = [data?.items ?? [], param("service")];
  return loaded(pollMesh(), (mesh) => [
    error && failure(error, Boolean(data)),
    unanswered(mesh.unanswered),
    split(
      card("All services", filterBox("Filter services"), serviceTable(mesh.services, data, selected)),
      selected && servicePanel(mesh, joinCalls(traffic, mesh.causes), selected),
    ),
  ]);
}

/**
 * @param {Api.ServiceStatus[]} services
 * @param {Api.Traffic | undefined} traffic
 * @param {string} selected
 */
function serviceTable(services, traffic, selected) {
  const incoming = Map.groupBy(traffic?.items ?? [], ({ to }) => to);
  const waiting = new Map(traffic?.queues.map((queue) => [queue.service, queue.waiting]));
  const rows = filtered(services, ({ name, instances }) => [
    name,
    ...instances.flatMap((one) => [one.name, one.address, one.state, one.version]),
  ]).map((service) => {
    const calls = incoming.get(service.name) ?? [];
    const p99 = Math.max(0, ...calls.map((call) => call.p99_ms ?? 0));
    return {
      ...service,
      state: serviceState(service),
      rate: sum(calls, "rate"),
      requests: sum(calls, "requests"),
      failed: sum(calls, "failed"),
      p99,
    };
  });
  rows.sort((a, b) => stateRank(a.state) - stateRank(b.state));
  return table(
    "Services",
    rows,
    { key: (row) => row.name, none: empty("search", "No service matches"), isSelected: (row) => row.name === selected },
    [
      {
        title: "Service",
        cell: ({ name }) => h("a.name", { href: linkHere({ service: name }) }, name),
        sort: (row) => row.name,
      },
      { title: "State", kind: "state", cell: (row) => stateBadge(row.state), sort: (row) => stateRank(row.state) },
      { title: "Instances", kind: "long", cell: ({ instances }) => [dots(instances), !selected && reasons(instances)] },
      { title: "Rate", kind: "number", cell: (row) => row.requests && rate(row.rate), sort: (row) => row.rate },
      { title: "Success", kind: "number", cell: success, sort: (row) => 1 - row.failed / (row.requests || 1) },
      waiting.size > 0 && {
        title: "Waiting",
        kind: "number",
        cell: ({ name }) => number(waiting.get(name) ?? 0),
        sort: ({ name }) => waiting.get(name) ?? 0,
      },
      !selected && {
        title: "Highest p99",
        kind: "number",
        cell: (row) => latency(row.p99 || null),
        sort: (row) => row.p99,
      },
    ],
  );
}

/** @param {Api.InstanceStatus[]} instances */
function dots(instances) {
  const worst = instances.toSorted((a, b) => stateRank(a.state) - stateRank(b.state)).slice(0, MAX_DOTS);
  return [
    worst.map(({ name, state }) => h("i.dot", { class: toneOf(state), title: `${name}: ${state}` })),
    ` ${healthSummary(instances)}`,
  ];
}

/** @param {Api.InstanceStatus[]} instances */
function reasons(instances) {
  const others = instances.filter(({ state }) => state !== "healthy");
  return [
    others
      .slice(0, MAX_REASONS)
      .map(({ name, state, reason }) => aside(h("strong", {}, name), ": ", prose(reason ?? state))),
    others.length > MAX_REASONS && aside(`and ${count(others.length - MAX_REASONS, "other")}`),
  ];
}
