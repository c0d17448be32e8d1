// Canaries, rollouts, and the history of the shared configuration.

import { h } from "../core/dom.js";
import { linkHere, param } from "../core/location.js";
import { ONCE, poll, SLOW } from "../core/poll.js";
import { card, facts, panel, section, split } from "../parts/boxes.js";
import { commands } from "../parts/commands.js";
import { filterBox, filtered } from "../parts/forms.js";
import { aside, badge, prose, stateBadge, time } from "../parts/labels.js";
import { canaryItem, rolloutItem } from "../parts/releases.js";
import { empty, loaded } from "../parts/states.js";
import { limited, table } from "../parts/table.js";

/** @import { Child } from "../core/dom.js" */
/** @import { Polled } from "../core/poll.js" */

const HISTORY = 200;

/** @param {Api.RunningStatus} own */
export function changesPage(own) {
  if (!own.answers.shared) {
    return h(
      "div.card",
      {},
      empty(
        "changes",
        "This sidecar has no store",
        prose("Canaries, rollouts and history need the section `store` in its configuration."),
      ),
    );
  }
  const revision = Number(param("revision"));
  return split([h("div.pair", {}, canaries(), rollouts()), history(revision)], revision > 0 && revisionPanel(revision));
}

function canaries() {
  /** @type {Polled<Api.CanaryList>} */
  const polled = poll("/v1/canaries");
  return card(
    "Canaries",
    null,
    loaded(polled, ({ items }) =>
      items.length
        ? releases("canaries", items, canaryItem)
        : [
            empty("routes", "No canaries", "A canary moves traffic to a new version step by step."),
            commands({ "Start one": ["canary", "start", "SERVICE", "--to", "version=v2"] }),
          ],
    ),
  );
}

function rollouts() {
  /** @type {Polled<Api.RolloutList>} */
  const polled = poll("/v1/rollouts");
  return card(
    "Rollouts",
    null,
    loaded(polled, ({ items }) =>
      items.length
        ? releases("rollouts", items, rolloutItem)
        : [
            empty("members", "No rollouts", prose("A file with `rollout` reaches a few sidecars first.")),
            commands({ "Start one": ["apply", "-f", "shared.yaml", "--follow"] }),
          ],
    ),
  );
}

/**
 * Those that have not ended come first.
 * @template {{ state: string }} T
 * @param {string} name
 * @param {T[]} items
 * @param {(item: T) => Child} view
 */
function releases(name, items, view) {
  /** @param {T} item */
  const rank = ({ state }) => ["running", "paused"].indexOf(state);
  const [shown, more] = limited(
    name,
    items.toSorted((a, b) => rank(b) - rank(a)),
    3,
  );
  return [shown.map(view), more];
}

/** @param {number} selected */
function history(selected) {
  /** @type {Polled<Api.SharedLog>} */
  const polled = poll(`/v1/state/log?limit=${HISTORY}`, SLOW);
  return card(
    "History",
    filterBox("Filter changes"),
    loaded(polled, ({ items }) => {
      const rows = filtered(items, (item) => [item.key, item.author, item.bundle?.message, item.values?.join(" ")]);
      const none = items.length ? "No change matches." : "Nothing has been changed yet.";
      return [
        table(
          "History",
          rows,
          {
            key: (row) => `${row.revision} ${row.key} ${row.action} ${row.at}`,
            none,
            first: 20,
            isSelected: (row) => row.revision === selected,
          },
          [
            {
              title: "Entry",
              kind: "long",
              cell: (row) => [
                // Only a shared entry has versions to compare.
                row.action
                  ? h("span.name", {}, row.key)
                  : h("a.name", { href: linkHere({ revision: String(row.revision) }) }, row.key),
                aside(row.values?.join(", ")),
                aside(row.bundle?.message),
              ],
            },
            {
              title: "Change",
              kind: "state",
              cell: (row) => [
                row.state ? stateBadge(row.state) : badge(row.action ?? (row.change === "put" ? "written" : "removed")),
                row.bundle?.forced && badge("forced", "warn"),
              ],
            },
            !selected && { title: "Author", kind: "long", cell: (row) => row.author },
            { title: "Revision", kind: "number", cell: (row) => row.revision },
            { title: "Time", kind: "number", cell: (row) => row.at && time(row.at) },
          ],
        ),
        items.length >= HISTORY && commands({ "Older changes": ["state", "log", "--limit", "1000"] }),
      ];
    }),
  );
}

/** @param {number} revision */
function revisionPanel(revision) {
  /** @type {Polled<Api.SharedDiff>} */
  const polled = poll(`/v1/state/diff?from=${revision - 1}&to=${revision}`, ONCE);
  return panel(
    `Revision ${revision}`,
    ["revision"],
    loaded(polled, ({ items }) => {
      if (!items.length) return empty("changes", "This revision changed no shared entry");
      const change = items[0].changes?.at(-1);
      // Canaries and rollouts have commands of their own.
      const entries = items.filter(({ key }) => !/^(canaries|rollouts)\//.test(key));
      const revert = [
        "state",
        "revert",
        String(revision - 1),
        ...entries.flatMap(({ key }) => ["--only", key]),
        "--cas",
        String(revision),
      ];
      return [
        change && facts({ Author: change.author, Time: change.at && time(change.at), Message: change.bundle?.message }),
        items.map((item) => section(`${item.key}: ${item.what}`, difference(lines(item.before), lines(item.after)))),
        entries.length > 0 && commands({ "Preview undo": [...revert, "--dry-run"], Undo: revert }),
      ];
    }),
  );
}

/**
 * Entries are YAML, or JSON on one line.
 * @param {Api.VersionedValue | null | undefined} entry
 */
function lines(entry) {
  if (!entry) return [];
  const text = entry.value ?? "(not text)";
  try {
    return JSON.stringify(JSON.parse(text), null, 2).split("\n");
  } catch {
    return text.trimEnd().split("\n");
  }
}

/**
 * Marks all between the first and the last line that differ.
 * @param {string[]} before
 * @param {string[]} after
 */
function difference(before, after) {
  const shorter = Math.min(before.length, after.length);
  let [head, tail] = [0, 0];
  while (head < shorter && before[head] === after[head]) head++;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail++;
  return h(
    "pre.diff",
    {},
    after.slice(0, head).map((line) => h("span", {}, `  ${line}`)),
    before.slice(head, before.length - tail).map((line) => h("del.bad", {}, `- ${line}`)),
    after.slice(head, after.length - tail).map((line) => h("ins.good", {}, `+ ${line}`)),
    after.slice(after.length - tail).map((line) => h("span", {}, `  ${line}`)),
  );
}
