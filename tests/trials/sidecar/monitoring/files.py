"""Reads the rules in deploy/prometheus and the dashboard in deploy/grafana, and finds names in their queries that the
manual does not have. Rust tests compare the manual with the code. Not a parser: it knows the forms that those files use."""

import json
import re
from dataclasses import dataclass
from functools import cache
from typing import Any

from harness.programs import ROOT

RULES = ROOT / "deploy/prometheus/rules.yaml"
CASES = ROOT / "deploy/prometheus/rules.test.yaml"
DASHBOARD = ROOT / "deploy/grafana/outrigger.json"

QUOTED = r'"[^"]*"'
MATCHERS = rf'\{{(?:{QUOTED}|[^"}}])*\}}'
LABEL_LIST = r"\b(?:by|on|without|ignoring|group_left|group_right) \(([^)]*)\)"
KEYWORDS = {"and", "or", "unless", "bool", "offset", "sum", "min", "max", "avg", "count", "group", "topk"}
TARGET_LABELS = {"job", "instance"}


@dataclass(frozen=True)
class Query:
    """`texts` are the legend or the annotations, which name labels as well."""

    name: str
    expression: str
    texts: str = ""


def dashboard() -> dict[str, Any]:
    return json.loads(DASHBOARD.read_text(encoding="utf-8"))


def panel_queries() -> list[Query]:
    """A collapsed row holds its panels, an open one is followed by them."""
    panels = [panel for top in dashboard()["panels"] for panel in (top, *top.get("panels", []))]
    return [Query(panel["title"], target["expr"], target.get("legendFormat", ""))
            for panel in panels for target in panel.get("targets", [])]


def choices_of_services() -> str:
    """Returns the query whose results the filter for a service offers."""
    query: str = next(one["query"] for one in dashboard()["templating"]["list"] if one["name"] == "service")
    return query.removeprefix("query_result(").removesuffix(")")


def selectors(expression: str) -> list[tuple[str, str]]:
    """Returns each metric of an expression, with its matchers in braces."""
    bare = re.sub(rf"{LABEL_LIST}|\[[^\]]*\]", " ", expression)
    found = re.findall(rf"{QUOTED}|\b([a-zA-Z_][\w:]*)\b(?![(:])({MATCHERS})?", bare)
    return [(name, matchers) for name, matchers in found if name and name not in KEYWORDS]


@cache
def documented() -> dict[str, dict[str, set[str]]]:
    """Returns the labels of each metric, with their values if the manual lists them."""
    metrics: dict[str, dict[str, set[str]]] = {"up": {}}
    page = (ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8")
    for name, kind, cell in re.findall(r"^\| `(\w+)` \| (counter|gauge|histogram) \| .* \| (.*) \|$", page, re.MULTILINE):
        lists = [re.findall(r"`([^`]+)`", label) for label in cell.split("; ") if label]
        labels = {words[0]: set(words[1:]) for words in lists}
        if "direction" in labels:
            labels["direction"] = {"inbound", "outbound"}
        if kind == "histogram":
            metrics |= {f"{name}_bucket": labels | {"le": set()}, f"{name}_sum": labels, f"{name}_count": labels}
        else:
            metrics[name] = labels
    status = (ROOT / "docs/reference/status.md").read_text(encoding="utf-8")
    metrics["outrigger_condition"]["condition"] = set(re.findall(r"^\| `([a-z-]+)` \|", status, re.MULTILINE))
    return metrics


def unknown_names(query: Query, recorded: dict[str, dict[str, set[str]]]) -> list[str]:
    """Returns the metrics, labels and label values of a query that are neither documented nor `recorded`."""
    metrics = documented() | recorded
    unknown = []
    available = TARGET_LABELS | set(re.findall(r'"(\w+)", "\$1"', query.expression))
    for name, matchers in selectors(query.expression):
        if name not in metrics:
            unknown.append(name)
            continue
        available |= set(metrics[name])
        for label, pattern in re.findall(r'(\w+)(?:=~|!~|!=|=)"([^"]*)"', matchers):
            if label not in metrics[name] and label not in TARGET_LABELS:
                unknown.append(f"{name}{{{label}}}")
            elif values := metrics[name].get(label):
                unknown += [f"{name}{{{label}={value}}}" for value in pattern.split("|") if value not in values]
    used = re.findall(r"\w+", " ".join(re.findall(LABEL_LIST, query.expression)))
    used += re.findall(r"(?:\{\{|\$labels\.)(\w+)", query.texts)
    return unknown + [f"label {label}" for label in used if label not in available]
