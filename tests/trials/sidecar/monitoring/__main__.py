"""A real Prometheus with the rules of deploy/prometheus scrapes `outrigger demo`. The demo's own faults, which no caller
notices, must raise no critical alert; worse ones must raise theirs. Then each rule and each query of the dashboard in
deploy/grafana must be valid, use only documented names, and return data."""

import contextlib
import http.client
import json
import os
import re
import shlex
import signal
import ssl
import subprocess
import tempfile
import time
import urllib.parse
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.checks import check, wait_for
from harness.hosts import ask, free_ports
from harness.needs import need_tools
from harness.processes import end
from harness.programs import outrigger_binary
from sidecar.monitoring.files import RULES, Query, choices_of_services, dashboard, panel_queries, selectors, unknown_names

# Panels that may be empty, and metrics of rules that may be missing. Their names are still checked.
NO_DATA = {
    "TCP connections": "the demo has only HTTP",
    "outrigger_peer_connections_total": "the demo has only HTTP",
    "Waiting requests": "this scenario of the demo has no limit",
    "Wait in the queue, p90": "this scenario of the demo has no limit",
    "Slots in use": "this scenario of the demo has no limit",
    "outrigger_queue_wait_seconds_sum": "this scenario of the demo has no limit",
    "outrigger_ca_copy_behind_seconds": "the demo's certificates are files",
    "outrigger_ca_superseded": "the demo's certificates are files",
    "outrigger_expiring_timestamp_seconds": "nothing in the demo expires soon; the trial true_causes reads it",
}
# Alerts must be pending after the faults; they would fire minutes later. The others have only their cases for promtool.
RAISED = {"OutriggerRequestsFail", "OutriggerGrpcCallsFail", "OutriggerRequestsDenied", "OutriggerServiceDown",
          "OutriggerReloadFailed", "OutriggerStoreDown"}
WITHIN_SECONDS = 120


@dataclass(frozen=True)
class Demo:
    output: Path

    def said(self, pattern: str) -> list[Any]:
        return re.findall(pattern, self.output.read_text(encoding="utf-8"), re.MULTILINE)

    def wait_until_said(self, pattern: str) -> None:
        wait_for(lambda: self.said(pattern), f"the demo prints `{pattern}`", WITHIN_SECONDS)

    def listener(self, node: str) -> str:
        return self.said(rf"^  {node} .*sidecar at (\S+)")[0]

    def file(self, name: str) -> Path:
        return Path(self.said(r"^  files +(.*)")[0]) / name


@dataclass(frozen=True)
class Prometheus:
    address: str
    started: float

    def get(self, path: str, **parameters: object) -> Any:
        status, text = ask(self.address, f"/api/v1/{path}?{urllib.parse.urlencode(parameters)}")
        if status != 200:
            check(False, f"Prometheus accepts {path} {parameters}", text)
        return json.loads(text)["data"]

    def history(self, expression: str) -> list[dict[str, str]]:
        """Returns the labels of the series that have had a number since the start."""
        result = self.get("query_range", query=expression, start=self.started, end=time.time(), step=1)["result"]
        return [series["metric"] for series in result if any(value != "NaN" for _, value in series["values"])]

    def alerts(self, matchers: str = "") -> set[str]:
        """Returns the alerts that have been pending or firing since the start."""
        return {labels["alertname"] for labels in self.history(f"ALERTS{matchers}")}


@contextlib.contextmanager
def running(command: list[str], log: Path) -> Iterator[None]:
    with open(log, "wb") as output:
        child = subprocess.Popen(command, stdout=output, stderr=output, env=os.environ | {"TMPDIR": str(log.parent)})
    try:
        yield
    except BaseException:
        print(f"--- {log.name}, last lines ---\n{log.read_text(encoding='utf-8')[-1500:]}")
        raise
    finally:
        end(child)


@contextlib.contextmanager
def scraping(demo: Demo, directory: Path) -> Iterator[Prometheus]:
    # The demo's sidecars have no port for metrics; the admin API serves the same.
    targets = demo.said(r"its admin API at (\S+)$")
    config = directory / "prometheus.yml"
    config.write_text(json.dumps({
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [{"job_name": "outrigger", "static_configs": [{"targets": targets}]}],
    }), encoding="utf-8")
    prometheus = Prometheus(f"127.0.0.1:{free_ports(1)[0]}", time.time())
    with running(["prometheus", f"--config.file={config}", f"--web.listen-address={prometheus.address}",
                  f"--storage.tsdb.path={directory}/data"], directory / "prometheus.log"):
        wait_for(lambda: ask(prometheus.address, "/-/ready")[0] == 200, "Prometheus is ready", WITHIN_SECONDS)
        yield prometheus


def write_to_the_store(demo: Demo, prometheus: Prometheus) -> None:
    """Runs the demo's command that shifts traffic. Without a write, there is no time of the store's disk to show."""
    command = ["sh", "-c", f". {shlex.quote(str(demo.file('env')))}; {demo.said(r'^  shift +(.*)')[0]}"]
    wait_for(lambda: subprocess.run(command, capture_output=True, check=False).returncode == 0, "a route is stored",
             WITHIN_SECONDS)
    wait_for(lambda: prometheus.history("rate(outrigger_raft_fsync_duration_seconds_count[10s]) > 0"),
             "Prometheus has seen a write", WITHIN_SECONDS)


def call_without_right(demo: Demo) -> None:
    """Calls pay-1 without TLS, and as `pay`, which its rules do not allow."""
    ask(demo.listener("pay-1"), "/")
    context = ssl.create_default_context(cafile=demo.file("certificates/pay-1/ca.crt"))
    # The certificate has a SPIFFE ID, and no address.
    context.check_hostname = False
    context.load_cert_chain(demo.file("certificates/pay-2/tls.crt"), demo.file("certificates/pay-2/tls.key"))
    with contextlib.closing(http.client.HTTPSConnection(demo.listener("pay-1"), context=context, timeout=10)) as connection:
        connection.request("GET", "/")
        connection.getresponse().read()


def repeat_until(prometheus: Prometheus, alerts: set[str], action: Callable[[], object]) -> None:
    deadline = time.monotonic() + WITHIN_SECONDS
    while (missing := alerts - prometheus.alerts()) and time.monotonic() < deadline:
        action()
        time.sleep(0.25)
    check(not missing, f"pending: {', '.join(sorted(alerts))}", f"not pending: {missing}")


def break_the_mesh(demo: Demo, prometheus: Prometheus) -> None:
    demo.file("cart-2.yaml").write_text("version: none\n", encoding="utf-8")
    repeat_until(prometheus, {"OutriggerRequestsDenied", "OutriggerReloadFailed"}, lambda: call_without_right(demo))
    # The whole service stops, and with it all servers of the store.
    for node in ("pay-1", "pay-2", "pay-3", "pay-v2"):
        os.kill(sidecar_pid(demo, node), signal.SIGTERM)
    grpc = {"content-type": "application/grpc", "host": "pay"}
    outbound = re.findall(r"outbound: { address: (\S+)", demo.file("cart-1.yaml").read_text(encoding="utf-8"))[0]
    repeat_until(prometheus, RAISED, lambda: ask(outbound, "/shop.Api/Get", "POST", grpc, b""))


def sidecar_pid(demo: Demo, node: str) -> int:
    """Finds a sidecar among the children of the demo, by its configuration file: a restart changes the printed ID."""
    for pid in children(os.getpid()):
        for child in children(pid):
            with contextlib.suppress(OSError):
                if bytes(demo.file(f"{node}.yaml")) in Path(f"/proc/{child}/cmdline").read_bytes():
                    return child
    raise SystemExit(f"the sidecar of {node} is not running")


def children(pid: int) -> list[int]:
    return [int(child) for path in Path(f"/proc/{pid}/task").glob("*/children") for child in path.read_text().split()]


def rule_problems(prometheus: Prometheus) -> Iterator[tuple[str, list[str]]]:
    rules = [rule for group in prometheus.get("rules")["groups"] for rule in group["rules"]]
    recorded: dict[str, dict[str, set[str]]] = {
        rule["name"]: {label: set() for labels in prometheus.history(rule["name"]) for label in labels}
        for rule in rules if rule["type"] == "recording"}
    for rule in rules:
        query = Query(rule["name"], rule["query"], json.dumps(rule.get("annotations")))
        problems = unknown_names(query, recorded)
        if rule["health"] != "ok":
            problems.append(rule.get("lastError", "not evaluated"))
        # An alert is empty while all is well, but what it selects must exist.
        has_data = bool(prometheus.history(query.expression))
        if rule["type"] == "recording" and not has_data:
            problems.append("no data")
        problems += [f"no series {name}{matchers}" for name, matchers in selectors(query.expression)
                     if name not in NO_DATA and not prometheus.history(f"count({name}{matchers})")]
        yield f"rule {query.name}", problems


def dashboard_problems(prometheus: Prometheus) -> Iterator[tuple[str, list[str]]]:
    everything, selected = {}, {}
    for variable in dashboard()["templating"]["list"]:
        if variable["type"] == "query":
            if found := re.fullmatch(r"label_values\((\w+), (\w+)\)", variable["query"]):
                values = prometheus.get(f"label/{found[2]}/values", **{"match[]": found[1]})
            else:
                results = prometheus.get("query", query=choices_of_services().replace("$__range", "1h"))["result"]
                values = [one["metric"]["service"] for one in results]
            yield f"variable {variable['name']}", [] if values else ["no values"]
            everything[variable["name"]], selected[variable["name"]] = variable["allValue"], f"({'|'.join(values)})"
    for query in panel_queries():
        problems = unknown_names(query, {})
        for variables in (everything, selected):
            expression = query.expression
            for name, value in (variables | {"__rate_interval": "10s"}).items():
                expression = expression.replace(f"${name}", value)
            if not prometheus.history(expression) and query.name not in NO_DATA:
                problems.append(f"no data: {expression}")
        yield f"panel {query.name}", problems


def main() -> None:
    need_tools("prometheus")
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        demo = Demo(directory / "demo.log")
        with running([outrigger_binary(), "demo", "--verbose"], demo.output):
            demo.wait_until_said("^load: ")
            with scraping(demo, directory) as prometheus:
                demo.wait_until_said("responds quickly again")
                raised = prometheus.alerts('{severity="critical"}')
                check(not raised, "faults that no caller notices raise no critical alert", raised)
                write_to_the_store(demo, prometheus)
                break_the_mesh(demo, prometheus)
                results = [*rule_problems(prometheus), *dashboard_problems(prometheus)]
    report = "\n".join(f"{what}: {problem}" for what, problems in results for problem in problems)
    check(not report, f"{len(results)} rules, variables and queries of panels are valid and find data", report)


if __name__ == "__main__":
    main()
