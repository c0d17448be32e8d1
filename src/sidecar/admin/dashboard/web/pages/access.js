// Who may call whom: a matrix for a small mesh, lists for a large one.

import { h } from "../core/dom.js";
import { linkHere, param } from "../core/location.js";
import { poll, SLOW } from "../core/poll.js";
import { compareNames, names } from "../model/format.js";
import { toneOf } from "../model/health.js";
import { pollMesh } from "../model/mesh.js";
import { card, facts, panel } from "../parts/boxes.js";
import { commands } from "../parts/commands.js";
import { filterBox, filtered } from "../parts/forms.js";
import { aside, badge, stateBadge } from "../parts/labels.js";
import { rateLimitCard } from "../parts/rate_limits.js";
import { empty, loaded, notice, unanswered } from "../parts/states.js";
import { table } from "../parts/table.js";

/** @import { Polled } from "../core/poll.js" */
/** @import { Column } from "../parts/table.js" */

/** @typedef {Api.ServiceAccess} Callee The instances of a service that have the same rules. */

const MAX_COLUMNS = 10;
const EVERYBODY_ELSE = ["*", "anonymous"];
/** The conditions under which callers get past the rules of the matrix. */
const BYPASSES = ["application-exposed", "capture-missing"];

/** @param {Api.RunningStatus} own */
export function accessPage(own) {
  /** @type {Polled<Api.MeshAccess>} */
  const polled = poll("/v1/mesh/access", SLOW);
  const hasStore = Boolean(own.answers.shared);
  const bypasses = (pollMesh(SLOW).data?.causes ?? []).filter(({ condition }) => BYPASSES.includes(condition));
  return loaded(polled, (access) => {
    const rows = filtered(access.items, (row) => [row.service, ...row.callers.map(({ from }) => from)]);
    const legend = h(
      "div.legend",
      {},
      "Select a decision for its rules. “Partly” depends on the request or the port. Only operators see the names of rules in other services' files.",
    );
    return [
      unanswered(access.unanswered),
      bypasses.map(({ nodes, text }) => notice("warn", `${names(nodes, 3)}: ${text}`)),
      card("Who may call whom", filterBox("Filter services"), matrix(rows), legend),
      param("to") && rulePanel(access.items, param("from"), param("to"), hasStore),
      rateLimitCard(rows, hasStore),
    ];
  });
}

/** @param {string} from */
function callerName(from) {
  return from === "*" ? "any other" : from;
}

/**
 * @param {Callee} callee
 * @param {string} caller
 */
function decision({ callers, default_action }, caller) {
  return (
    callers.find(({ from }) => from === caller) ??
    callers.find(({ from }) => from === "*") ?? { access: default_action, rules: [], ports: [], excepted_by: [] }
  );
}

/**
 * A rule's name may be hidden, but a caller is listed only if a rule is about it.
 * @param {Callee} callee
 * @param {string} caller
 */
function hasDenyingRule(callee, caller) {
  const { access, rules } = decision(callee, caller);
  const isListed = !EVERYBODY_ELSE.includes(caller) && callee.callers.some(({ from }) => from === caller);
  return access === "deny" && (rules.length > 0 || isListed);
}

/** @param {Callee[]} rows */
function matrix(rows) {
  const named = new Set(rows.flatMap((row) => row.callers.map(({ from }) => from)));
  const callers = [
    ...[...named].filter((name) => !EVERYBODY_ELSE.includes(name)).sort(compareNames),
    ...EVERYBODY_ELSE,
  ];
  /** @type {Column<Callee>[]} */
  const columns =
    callers.length <= MAX_COLUMNS
      ? callers.map((from) => ({ title: `from ${callerName(from)}`, cell: (row) => decisionLink(row, from, "") }))
      : [
          {
            title: "Callers",
            kind: "long",
            cell: (row) =>
              h(
                "div.row",
                {},
                row.callers.map(({ from }) => decisionLink(row, from, `${callerName(from)}: `)),
              ),
          },
        ];
  return table(
    "Access",
    rows,
    { key: (row) => [row.service, row.nodes[0]].join(), none: empty("search", "No service matches"), first: 20 },
    [
      {
        title: "To",
        cell: (row) => [
          h("strong", {}, row.service),
          row.mode === "audit" && [" ", badge("audit only", "warn")],
          rows.some((other) => other !== row && other.service === row.service) && aside(names(row.nodes, 2)),
        ],
      },
      ...columns,
      { title: "Mutual TLS", cell: (row) => row.mtls },
    ],
  );
}

/**
 * @param {Callee} callee
 * @param {string} from
 * @param {string} prefix
 */
function decisionLink(callee, from, prefix) {
  const { access } = decision(callee, from);
  const to = callee.service;
  // Denial by default is the normal case, and no alarm.
  const tone = access === "deny" && !hasDenyingRule(callee, from) ? "plain" : toneOf(access);
  const isSelected = param("from") === from && param("to") === to;
  return h(
    "a.badge",
    {
      class: tone,
      href: linkHere({ from, to }),
      "aria-label": !prefix && `${callerName(from)} → ${to}: ${access}`,
      "aria-current": isSelected,
    },
    prefix + access,
  );
}

/**
 * @param {Callee[]} all
 * @param {string} from
 * @param {string} to
 * @param {boolean} hasStore
 */
function rulePanel(all, from, to, hasStore) {
  const groups = all
    .filter(({ service }) => service === to)
    .map((callee) => ({ ...callee, ...decision(callee, from) }));
  const title = `${callerName(from)} → ${to}`;
  if (!groups.length) return panel(title, ["from", "to"], empty("access", "No sidecar of this service has answered"));
  const isDeniedByRule = groups.some((group) => hasDenyingRule(group, from));
  return panel(
    title,
    ["from", "to"],
    groups.map((group) =>
      facts({
        Decision: stateBadge(group.access),
        ...Object.fromEntries((group.ports ?? []).map(({ port, access }) => [`Port ${port}`, stateBadge(access)])),
        Rules: group.rules.join(", "),
        "Exception in": group.excepted_by?.join(", "),
        Default: group.default_action,
        At: names(group.nodes),
      }),
    ),
    groups.some(({ mode }) => mode === "audit") &&
      notice("warn", "In audit mode, requests are counted but not rejected."),
    isDeniedByRule &&
      notice("info", "A rule that denies wins over all that allow. Remove it from the store or the service's file."),
    from === "*" &&
      hasStore &&
      notice("warn", "A rule for * applies to every caller with an identity, also those that have other rules."),
    commands({
      Test: from !== "*" && ["intentions", "test", "--from", from, "--to", to],
      Allow: hasStore &&
        !isDeniedByRule &&
        groups.some(({ access }) => access !== "allow") && ["intentions", "allow", from, "--to", to],
      Deny: hasStore && groups.some(({ access }) => access !== "deny") && ["intentions", "deny", from, "--to", to],
      "List rules": ["intentions", "ls"],
      "Remove one": hasStore && groups.some(({ rules }) => rules.length) && ["intentions", "rm", "NAME"],
    }),
  );
}
