// The versions of a service, side by side.

import { h } from "../core/dom.js";
import { joinRows } from "../model/calls.js";
import { healthSummary } from "../model/health.js";
import { byVersion, versionsOf } from "../model/versions.js";
import { section } from "./boxes.js";
import { aside } from "./labels.js";
import { table } from "./table.js";
import { trafficColumns } from "./traffic.js";

/** @import { Call } from "../model/calls.js" */

/**
 * Nothing for a service with one version.
 * @param {Api.MeshStatus} mesh
 * @param {string} name
 * @param {Call[]} calls Those that are counted. Of several callers, the highest latency is shown.
 */
export function versionSection(mesh, name, calls) {
  const versions = versionsOf(mesh.services.find((service) => service.name === name));
  const parts = calls.flatMap(({ to, traffic }) => (to === name && traffic?.rows) || []).flatMap(byVersion);
  const byName = Map.groupBy(parts, ({ version }) => version ?? "");
  const rows = [...versions].map(([version, instances]) => {
    const own = byName.get(version);
    return { version, instances, traffic: own && joinRows(own) };
  });
  return (
    rows.length > 1 &&
    section(
      "Versions",
      table("Versions", rows, { key: (row) => row.version, none: "" }, [
        {
          title: "Version",
          kind: "long",
          cell: (row) => [h("strong", {}, row.version || "(none)"), aside(healthSummary(row.instances))],
        },
        ...trafficColumns((/** @type {(typeof rows)[number]} */ row) => row.traffic),
      ]),
    )
  );
}
