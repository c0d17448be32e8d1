"""Formats the results: a table, a comparison with the targets, and the page of current figures."""

import datetime
import os
import platform
import statistics
from pathlib import Path

from scenarios import SCENARIOS

LOWER_CPU = {"mesh-grpc": 0.95, "h2-h1": 0.97, "mesh": 0.97, "mesh-post": 0.88, "mesh-pause": 0.9, "mesh-64k": 0.7}
# (scenario, measure, rival or None for an absolute value, limit): the project's targets.
TARGETS = [
    *((name, "cpu_us", "haproxy" if scenario.mode.startswith("tcp") else "haproxy+work", LOWER_CPU.get(name, 1.0))
      for name, scenario in SCENARIOS.items() if not scenario.is_alone),
    *((name, "p99_us", "haproxy+work", 1.1) for name in SCENARIOS if name.startswith("saturated")),
    ("latency-64k", "p99_us", "haproxy", 1.0),
    ("h1", "cpu_us", "nginx", 1.1),
    ("handshake", "cpu_us", "nginx", 1.0),
    ("h1", "cpu_us", "envoy", 0.45),
    ("h2", "cpu_us", "envoy", 0.6),
    ("mesh", "cpu_us", "envoy", 0.45),
    ("saturated-mesh-post", "rss_mib", "haproxy+work", 1.1),
    ("saturated-mesh-64k", "rss_mib", "haproxy+work", 1.2),
    # 16 MB.
    ("idle", "rss_mib", None, 15.25),
    ("idle", "idle_kib", None, 2.5),
    ("idle-mtls", "idle_kib", None, 16),
    # docs/reference/sizing.md promises 512 for each sidecar.
    ("stalled", "idle_kib", None, 512),
    ("stalled-mesh", "idle_kib", None, 2 * 512),
]
UNIT = {"p99_us": "p99", "cpu_us": "µs CPU per request", "rss_mib": "MiB RSS", "idle_kib": "KiB per connection"}
# What one request is in these scenarios.
COUNTED = {"handshake": "handshake", "mesh-grpc-stream": "100 messages", "mesh-tokens": "100 events",
           "tcp-mesh": "round trip", "tcp-mesh-1m": "MiB", "tcp-mesh-conn": "new connection"}
NAMES = {"outrigger": "Outrigger", "haproxy": "HAProxy", "haproxy+work": "HAProxy with work", "nginx": "nginx", "envoy": "Envoy"}
RIVALS = ["haproxy", "haproxy+work", "envoy"]


def headline(scenario):
    return "idle_kib" if scenario.startswith(("idle", "stalled")) else "cpu_us"


def unit(scenario, measure):
    return f"µs CPU per {COUNTED[scenario]}" if scenario in COUNTED else UNIT[measure]


def rows(results):
    """Returns one row of text cells per scenario and proxy."""
    for scenario, by_proxy in results.samples.items():
        measure = headline(scenario)
        for proxy in sorted(by_proxy, key=list(NAMES).index):
            low, high = results.spread(scenario, proxy, measure)
            idle = measure == "idle_kib"
            # Here the load generator is saturated, so the response times would be its own.
            untimed = idle or scenario == "handshake"
            yield [
                scenario, proxy, f"{results.median(scenario, proxy, measure):.2f}", f"{low:.2f}-{high:.2f}",
                "-" if idle else f"{results.median(scenario, proxy, 'requests_per_second'):.0f}",
                "-" if untimed else f"{results.median(scenario, proxy, 'p50_us') / 1000:.2f}",
                "-" if untimed else f"{results.median(scenario, proxy, 'p99_us') / 1000:.2f}",
                f"{results.median(scenario, proxy, 'p999_us') / 1000:.2f}" if SCENARIOS[scenario].rate else "-",
                f"{results.median(scenario, proxy, 'rss_mib'):.1f}",
                *(ratio_cell(results, scenario, proxy, rival, measure) for rival in RIVALS),
            ]


def ratio_cell(results, scenario, proxy, rival, measure):
    ratios = results.ratios(scenario, proxy, rival, measure)
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})" if ratios else "-"


HEAD = ["scenario", "proxy", "median", "min-max", "requests/s", "p50 ms", "p99 ms", "p99.9 ms", "RSS MiB",
        *(f"x {rival}" for rival in RIVALS)]


def table(results):
    """Formats the table for a terminal. The median is µs of CPU per request, with `idle` KiB per connection."""
    cells = [HEAD, *rows(results)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(HEAD))]
    lines = ["  ".join(cell.ljust(width) if column < 2 else cell.rjust(width)
                       for column, (cell, width) in enumerate(zip(row, widths))) for row in cells]
    return "\n".join(["", "median: us CPU per request; idle: KiB per connection", *lines])


def judged(results):
    """Returns (text, result, limit, met) for each target that this run has measured."""
    for scenario, measure, rival, limit in TARGETS:
        if rival:
            figures = results.ratios(scenario, "outrigger", rival, measure)
            text = f"{scenario}: {unit(scenario, measure)}, outrigger / {rival}"
        else:
            figures = [getattr(sample, measure) for sample in results.samples.get(scenario, {}).get("outrigger", [])]
            text = f"{scenario}: {unit(scenario, measure)}"
        if figures:
            median = statistics.median(figures)
            yield text, f"{median:.2f} ({min(figures):.2f}-{max(figures):.2f})", limit, median <= limit


def verdicts(results):
    lines = [f"{'met   ' if met else 'MISSED'} {text}: {figure}, at most {limit}"
             for text, figure, limit, met in judged(results)]
    return "\n".join(lines) or "no figures of outrigger to judge"


def publish(page: Path, results, arguments, versions: dict[str, str]) -> None:
    """Replaces the page of current figures."""
    proxies = [proxy for proxy in NAMES if proxy in versions]

    def section(title: str, text: str, lines: list[tuple[str, str, str, float]]) -> list[str]:
        """Each line has a label, a scenario, a measure and its divisor."""
        def cell(proxy: str, scenario: str, measure: str, divisor: float) -> str:
            if proxy not in results.samples[scenario]:
                return "-"
            figures = results.median(scenario, proxy, measure), *results.spread(scenario, proxy, measure)
            return "{} ({}-{})".format(*(rounded(figure / divisor) for figure in figures))

        body = [markdown_row([label, *(cell(proxy, *what) for proxy in proxies)]) for label, *what in lines]
        head = [markdown_row(["", *map(NAMES.get, proxies)]), f"|---|{'--:|' * len(proxies)}"]
        return [f"## {title}", "", text, "", *head, *body, ""] if body else []

    def lines(names: list[str], measure: str) -> list[tuple[str, str, str, float]]:
        return [(f"`{name}`", name, measure, 1) for name in names]

    peers = [proxy for proxy in proxies if proxy != "outrigger"]
    paired = [name for name in results.samples if not SCENARIOS[name].is_alone]
    idle = [name for name in results.samples if headline(name) == "idle_kib"]
    timed = [name for name in results.samples if name not in paired + idle]
    has_stalled = any(name.startswith("stalled") for name in idle)
    stalled = ", and in `stalled`\nfor each of 1,000 clients that have stopped reading a download" if has_stalled else ""
    # A failure begins with the scenario and the proxies, before a colon.
    failures = [f"- Scenario `{scenario}`, with {names}"
                for scenario, _, names in (failure.partition(":")[0].partition(" ") for failure in results.failures)]
    page.write_text("\n".join([
        "# Compared with other proxies", "",
        f"`benches/peers/run.py --publish` measured these figures on {datetime.date.today()}.",
        f"Each figure is the median of {arguments.rounds} rounds of {arguments.seconds} s, with the range in brackets.",
        "Absolute figures depend on the machine, so compare the ratios.",
        "The [method](README.md#requests) explains the scenarios in the first column of each table.", "",
        *(f"- {fact}" for fact in machine_facts()),
        f"- {', '.join(f'{NAMES[proxy]} {versions[proxy]}' for proxy in proxies)}",
        *([f"- Outrigger's build profile: `{Path(arguments.outrigger or 'release/outrigger').parent.name}`"] if "outrigger" in versions else []), "",
        "## CPU", "",
        "The table shows Outrigger's CPU time per request or handshake, divided by that of the other proxy. Both proxies had the",
        "same load at the same time. A ratio below 1 means that Outrigger needs less CPU.",
        "", markdown_row(["", *map(NAMES.get, peers), "Outrigger, µs"]), f"|---|{'--:|' * (len(peers) + 1)}",
        *(markdown_row([f"`{name}`", *(ratio_cell(results, name, "outrigger", peer, "cpu_us") for peer in peers),
                        rounded(results.median(name, "outrigger", "cpu_us") or 0)]) for name in paired), "",
        *section("Latency", "The table shows response times in milliseconds. Only one proxy ran at a time.",
                 [(f"`{name}`, {percentile}", name, f"{percentile}_us", 1000) for name in timed for percentile in ("p50", "p99")]),
        *section("Memory per connection", f"The table shows the resident memory in KiB for each idle keep-alive connection{stalled}.",
                 lines(idle, "idle_kib")),
        *section("Memory of the process",
                 "The table shows resident memory in MiB: before the load in `idle` and `idle-mtls`, and after it in the others.",
                 lines([name for name in idle if name.startswith("idle")] + timed, "rss_mib")),
        *(["## Failed measurements", "", "One round of each of these measurements failed, and is not part of the figures above.", "",
           *failures, ""] if failures else [])]), encoding="utf-8")


def rounded(figure: float) -> str:
    return f"{figure:.{0 if figure >= 100 else 1 if figure >= 1 else 2}f}"


def markdown_row(cells):
    return f"| {' | '.join(cells)} |"


def machine_facts():
    with open("/proc/cpuinfo", encoding="utf-8") as cpuinfo:
        models = [line.split(":")[1].strip() for line in cpuinfo if line.startswith("model name")]
    with open("/proc/meminfo", encoding="utf-8") as meminfo:
        memory_kib = int(meminfo.readline().split()[1])
    load = ", ".join(f"{value:.1f}" for value in os.getloadavg())
    return [f"{os.cpu_count()} cores, {models[0] if models else platform.processor()}",
            f"{memory_kib / 1024 ** 2:.0f} GiB of memory, {platform.system()} {platform.release().split('-')[0]}",
            f"load average at the end: {load}"]
