// The explain box: what would happen to a request. Nothing is sent to the service.

import { ApiError, request } from "../core/api.js";
import { h } from "../core/dom.js";
import { redraw } from "../core/redraw.js";
import { toneOf } from "../model/health.js";
import { card } from "./boxes.js";
import { commands } from "./commands.js";
import { field, form } from "./forms.js";
import { prose } from "./labels.js";
import { loaded, notice, unanswered } from "./states.js";

/** @import { Polled } from "../core/poll.js" */

/**
 * The last question. It is not in the address, because headers may be secret.
 * @type {Record<string, string>}
 */
let asked = { from: "", method: "GET", url: "", headers: "" };
/** @type {Polled<Api.Explanation> | null} */
let answer = null;

/** @param {string} service The caller, unless the user names another. */
export function explainCard(service) {
  return card(
    "Explain a request",
    h("span.muted", {}, "Nothing is sent to the service"),
    form(
      explain,
      field("From", "from", { value: asked.from, placeholder: service }),
      field("Method", "method", { value: asked.method, required: true }),
      field("URL", "url", { value: asked.url, placeholder: "http://service/path or tcp://service", required: true }),
      field(
        "Headers, one a line",
        "headers",
        { value: asked.headers, placeholder: "name: value", rows: 1 },
        "textarea",
      ),
      h("button.primary", {}, "Explain"),
    ),
    h("div", { "aria-live": "polite" }, answer && loaded(answer, explanation)),
  );
}

function headerLines() {
  return asked.headers
    .split("\n")
    .map((line) => line.trim())
    .filter(Boolean);
}

/** @param {string} line */
function parseHeader(line) {
  const colon = line.indexOf(":");
  if (colon < 1) throw new ApiError(400, "Write each header as `name: value`.");
  return [line.slice(0, colon).trim(), line.slice(colon + 1).trim()];
}

/** @param {Record<string, string>} values */
async function explain(values) {
  /** @type {Polled<Api.Explanation>} */
  const result = {};
  asked = { ...values, method: values.method.toUpperCase() };
  answer = result;
  redraw();
  try {
    const body = {
      from: asked.from || undefined,
      method: asked.method,
      url: asked.url,
      headers: headerLines().map(parseHeader),
    };
    result.data = await request("/v1/explain", { body });
  } catch (error) {
    result.error = ApiError.from(error);
  }
  redraw();
}

/** @param {Api.Explanation} result */
function explanation(result) {
  const options = [...(asked.from ? ["--from", asked.from] : []), ...headerLines().flatMap((line) => ["-H", line])];
  const steps = result.steps.map((step) =>
    h(
      "li",
      { class: step.is_problem && "bad", "aria-level": step.depth + 1 },
      h(
        "div",
        { style: { marginLeft: `${step.depth * 14}px` } },
        h("span.topic", {}, step.topic.replaceAll("_", " ")),
        prose(step.text),
      ),
      h("small", {}, step.source),
    ),
  );
  return [
    notice(toneOf(result.outcome), h("strong", {}, prose(result.verdict))),
    unanswered(result.unanswered),
    h("ol.decisions", {}, steps),
    commands({ "In a terminal": ["explain", ...options, asked.method, asked.url] }),
  ];
}
