// The explain box, and the routes with their traffic in the whole mesh.

import { h } from "../core/dom.js";
import { link } from "../core/location.js";
import { poll, SLOW } from "../core/poll.js";
import { joinRows } from "../model/calls.js";
import { latency, percent } from "../model/format.js";
import { card } from "../parts/boxes.js";
import { commands } from "../parts/commands.js";
import { explainCard } from "../parts/explain.js";
import { filterBox, filtered } from "../parts/forms.js";
import { aside, badge, origin, prose } from "../parts/labels.js";
import { empty, failure, loaded, notice, unanswered } from "../parts/states.js";
import { table } from "../parts/table.js";
import { trafficColumns } from "../parts/traffic.js";

/** @import { Polled } from "../core/poll.js" */

/** @typedef {{ name: string, from: string, revision?: number | null }} Entry */
/** @typedef {(route: Entry) => Api.TrafficRow | undefined} TrafficOf */

/** @param {Api.RunningStatus} own */
export function routesPage(own) {
  /** @type {Polled<Api.RouteList>} */
  const routes = poll("/v1/routes", SLOW);
  /** @type {Polled<Api.Traffic>} */
  const traffic = poll("/v1/mesh/traffic?by=route");
  const { trafficOf, others } = joinTraffic(own.service, routes.data, traffic.data?.items ?? []);
  const elsewhere = [...(routes.data?.elsewhere ?? []), ...others];
  return [
    explainCard(own.service),
    traffic.error && failure(traffic.error, Boolean(traffic.data)),
    unanswered(traffic.data?.unanswered ?? []),
    card(
      "Routes of this sidecar, in the order of matching",
      filterBox("Filter routes"),
      loaded(routes, ({ items, quarantined = [] }) => [
        quarantined?.map(({ name, reason }) =>
          notice("bad", h("strong", {}, name), " is rejected here: ", prose(reason)),
        ),
        routeTable(items, trafficOf),
        h("p.legend", {}, "The figures are those of the whole mesh. Of several callers, the highest p99 is shown."),
      ]),
      own.answers.shared &&
        commands({ "Add or change": ["routes", "put", "-f", "route.yaml"], Remove: ["routes", "rm", "NAME"] }),
    ),
    elsewhere.length > 0 &&
      card(
        "Routes of other sidecars",
        null,
        table(
          "Other routes",
          filtered(elsewhere, ({ name }) => [name]),
          { key: ({ name, from }) => `${name} ${from}`, none: "No route matches." },
          [
            { title: "Route", kind: "long", cell: ({ name }) => routeLink(name) },
            { title: "Source", cell: origin },
            ...figures(trafficOf),
          ],
        ),
      ),
  ];
}

/**
 * Finds the traffic of each route, and the routes that only traffic tells of. Files of different services may use the same name
 * for different routes.
 * @param {string} service That of this sidecar.
 * @param {Api.RouteList | undefined} list
 * @param {Api.TrafficRow[]} rows
 */
function joinTraffic(service, list, rows) {
  const listed = [...(list?.items ?? []), ...(list?.elsewhere ?? [])];
  const shared = new Set(listed.filter(({ from }) => from !== "file").map(({ name }) => name));
  const local = new Set(listed.filter(({ from }) => from === "file").map(({ name }) => name));
  // The others have the name of a host or a listener in place of a route.
  const routed = rows.filter(({ route, to, tcp }) => route && route !== "inbound" && to !== "passthrough" && !tcp);
  const groups = Map.groupBy(routed, ({ route, from }) => {
    const name = route ?? "";
    if (from === service && local.has(name)) return `${name} file`;
    if (name.startsWith("mesh:")) return `${name} mesh`;
    return shared.has(name) ? `${name} store` : `${name} file of ${from}`;
  });
  const keys = new Set(listed.map(({ name, from }) => `${name} ${from}`));
  const others = [...groups.keys()]
    .filter((key) => list && !keys.has(key))
    .map((key) => ({ name: key.split(" ")[0], from: key.slice(key.indexOf(" ") + 1) }));
  /** @type {TrafficOf} */
  const trafficOf = ({ name, from }) => {
    const group = groups.get(`${name} ${from}`);
    return group && joinRows(group);
  };
  return { trafficOf, others };
}

/** @param {TrafficOf} trafficOf */
function figures(trafficOf) {
  return trafficColumns(trafficOf).filter(({ title }) => !["p50", "Open"].includes(title));
}

/** @param {string} route */
function routeLink(route) {
  return h("a.name", { href: link("requests", { route }), title: "Watch its requests" }, route);
}

/**
 * @param {Api.RouteItem[]} routes
 * @param {TrafficOf} trafficOf
 */
function routeTable(routes, trafficOf) {
  const rows = filtered(routes, (route) => [
    route.name,
    route.host,
    route.path,
    ...(route.action.forward ?? []).map(({ service }) => service),
  ]);
  const none = empty("routes", routes.length ? "No route matches" : "This sidecar has no routes");
  return table("Routes", rows, { key: (row) => [row.name, row.host, row.path].join(), none }, [
    { title: "Route", kind: "long", cell: (row) => routeLink(row.name) },
    { title: "Host", cell: (row) => h("span.mono", {}, row.host) },
    { title: "Path", cell: (row) => [h("span.mono", {}, row.path), aside(row.conditions)] },
    { title: "Goes to", cell: (row) => [action(row.action), row.side_effects.map(sideEffect)] },
    { title: "Source", cell: origin },
    { title: "Timeout", kind: "number", cell: (row) => row.timeout_seconds && latency(row.timeout_seconds * 1000) },
    ...figures(trafficOf),
  ]);
}

/** @param {string} text */
function sideEffect(text) {
  return text.startsWith("mirror") ? aside(text) : h("div", {}, badge(text, "warn"));
}

/** @param {Api.RouteItemAction} action */
function action({ forward, redirect, direct_response }) {
  if (!forward) return redirect ? `redirect ${redirect}` : `response ${direct_response}`;
  const total = forward.reduce((all, { weight }) => all + weight, 0);
  return forward.map(({ service, subset = {}, weight }) =>
    h(
      "div",
      {},
      h("a.name", { href: link("services", { service }) }, service),
      Object.entries(subset).map((tag) => ` ${tag.join("=")}`),
      forward.length > 1 && h("span.muted", {}, ` ${percent(weight, total)}`),
    ),
  );
}
