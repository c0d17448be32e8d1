// One service: its problems, instances and calls.

import { h } from "../core/dom.js";
import { link } from "../core/location.js";
import { causesAt, stateRank } from "../model/health.js";
import { panel, section } from "./boxes.js";
import { causeList } from "./causes.js";
import { commands } from "./commands.js";
import { aside, prose, stateBadge, time } from "./labels.js";
import { table } from "./table.js";
import { callTable } from "./traffic.js";
import { versionSection } from "./versions.js";

/** @import { Call } from "../model/calls.js" */

/**
 * @param {Api.MeshStatus} mesh
 * @param {Call[]} calls
 * @param {string} name
 */
export function servicePanel(mesh, calls, name) {
  const instances = mesh.services.find((service) => service.name === name)?.instances ?? [];
  const rows = instances.toSorted((a, b) => stateRank(a.state) - stateRank(b.state));
  return panel(
    name,
    ["service"],
    causeList(causesAt(mesh, name)),
    versionSection(mesh, name, calls),
    section(
      "Instances",
      table("Instances", rows, { key: (row) => row.name, none: "No instance is known.", first: 10 }, [
        {
          title: "Instance",
          cell: (row) => [
            h("strong", {}, row.name),
            row.version && ` ${row.version}`,
            aside(row.address !== row.name && row.address),
          ],
        },
        {
          title: "State",
          kind: "state",
          cell: (row) => [stateBadge(row.state), row.since && aside("since ", time(row.since))],
        },
        { title: "Reason", kind: "long", cell: (row) => row.reason && prose(row.reason) },
      ]),
    ),
    section(
      "Calls",
      callTable(
        "Calls of this service",
        calls.filter(({ from, to }) => from === name || to === name),
      ),
    ),
    h(
      "div.row.padded",
      {},
      h("a.button", { href: link("topology", { q: name, service: name }) }, "Focus the map on it"),
      h(
        "a.button",
        { href: link("requests", { [name === "anonymous" ? "from" : "to"]: name }) },
        "Watch live requests",
      ),
    ),
    mesh.members.some(({ service }) => service === name) &&
      section(
        "On the host of an instance",
        commands({ "Take it out": ["drain"], "Bring it back": ["drain", "--cancel"] }),
      ),
  );
}
