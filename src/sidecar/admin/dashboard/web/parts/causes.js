// Causes, each with its instances, what follows from it, and the remedy.

import { h } from "../core/dom.js";
import { link } from "../core/location.js";
import { callName } from "../model/calls.js";
import { names } from "../model/format.js";
import { isAboutStore, toneOf } from "../model/health.js";
import { icon } from "./icons.js";
import { badge, prose, time } from "./labels.js";
import { limited } from "./table.js";

/** @param {Api.Cause[]} causes */
export function causeList(causes) {
  const [shown, more] = limited("causes", causes, 4);
  return [shown.map(causeItem), more];
}

/** @param {Api.Cause} cause */
function causeItem(cause) {
  const tone = toneOf(cause.severity);
  const key = `${cause.condition} ${cause.nodes[0]}`;
  const [effects, more] = limited(key, cause.effects, 6);
  const consequences = cause.consequences ?? [];
  const allEffects = [...effects.map(effectItem), ...consequences.map(({ text }) => h("li", {}, prose(text)))];
  const remedies = [...new Set([cause, ...consequences].map(({ remedy }) => remedy))].filter(Boolean);
  const nodes = h(
    "a.name",
    {
      href: isAboutStore(cause) ? link("members") : link("services", { service: cause.service }),
      title: cause.nodes.join(", "),
    },
    cause.version
      ? `version ${cause.version} of ${cause.service} (${cause.nodes.length > 1 ? `all ${cause.nodes.length} instances` : cause.nodes[0]})`
      : names(cause.nodes) || cause.service,
  );
  return h(
    "article.cause",
    { key, class: tone },
    icon(tone, { "aria-hidden": null, role: "img", "aria-label": cause.severity }),
    h(
      "div",
      {},
      h(
        "div.row",
        {},
        nodes,
        badge(cause.condition, tone),
        cause.since && h("small.end", {}, "since ", time(cause.since)),
      ),
      h("p.lead", {}, prose(cause.text)),
      h(
        "dl",
        {},
        allEffects.length > 0 && [h("dt", {}, "Effect"), h("dd", {}, h("ul.effects", {}, allEffects), more)],
        remedies.length > 0 && [h("dt", {}, "Remedy"), h("dd", {}, prose(remedies.join("; also: ")))],
      ),
    ),
  );
}

/** @param {Api.Effect} effect */
function effectItem({ from, to, text }) {
  return h("li", {}, h("a", { href: link("topology", { from, to }) }, callName({ from, to })), " ", text);
}
