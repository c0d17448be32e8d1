"""promtool must accept the metrics and the rules in deploy/prometheus, and a real Prometheus must scrape the metrics (both
are in Debian's package `prometheus`). The trial `monitoring` runs the rules and the dashboard against a mesh.

A new alert needs a rule in deploy/prometheus, a case there that fires and one that does not, and a section in
docs/reference/troubleshooting.md."""

import json
import re
import subprocess
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

from harness.checks import check, wait_for
from harness.hosts import ask, free_ports
from harness.needs import need_tools
from harness.processes import end
from harness.programs import ROOT, echo_app
from harness.sidecar import Sidecar, base_config
from sidecar.monitoring.choice import check_one_choice
from sidecar.monitoring.files import CASES, RULES

REQUESTS = 25
TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"


def check_promtool(sidecar):
    done = subprocess.run(["promtool", "check", "metrics"], input=sidecar.metrics(), capture_output=True, text=True,
                          check=False)
    check(done.returncode == 0 and not done.stderr.strip(), f"promtool reports no problems {done.stdout}{done.stderr}")


def check_rules() -> None:
    for command in (["check", "rules", "--lint-fatal", str(RULES)], ["test", "rules", str(CASES)]):
        done = subprocess.run(["promtool", *command], capture_output=True, text=True, check=False)
        check(done.returncode == 0, f"promtool {command[0]} rules", done.stdout + done.stderr)


def check_alerts_are_complete() -> None:
    alerts = re.findall(r"- alert: (\w+)\n(.*?)(?=- alert: |\Z)", RULES.read_text(encoding="utf-8"), re.DOTALL)
    page = (ROOT / "docs/reference/troubleshooting.md").read_text(encoding="utf-8")
    sections = set(re.findall(r"^### (Outrigger\w+)$", page, re.MULTILINE))
    names = {name for name, _ in alerts}
    check(names and names == sections, "docs/reference/troubleshooting.md has one section for each alert", names ^ sections)
    cases = re.findall(r"alertname: (\w+),?\s+eval_time: \w+,?\s+exp_alerts:\s+(-|\[\])", CASES.read_text(encoding="utf-8"))
    for name, rule in alerts:
        check(f"runbook: docs/reference/troubleshooting.md#{name.lower()}\n" in rule, f"{name} names its section")
        check((name, "-") in cases and (name, "[]") in cases, f"{name} has a case that fires and one that does not")


def exemplars(address, trace):
    """Whether Prometheus has this trace as an exemplar of the request duration."""
    url = f"http://{address}/api/v1/query_exemplars?" + urllib.parse.urlencode(
        {"query": "outrigger_http_request_duration_seconds_bucket", "start": time.time() - 600, "end": time.time() + 60})
    with urllib.request.urlopen(url, timeout=30) as response:
        found = json.load(response)["data"]
    return any(one["labels"]["trace_id"] == trace for series in found for one in series["exemplars"])


def query(address, expression):
    """Returns the value of an instant query; None while there is none."""
    url = f"http://{address}/api/v1/query?" + urllib.parse.urlencode({"query": expression})
    try:
        with urllib.request.urlopen(url, timeout=5) as response:
            result = json.load(response)["data"]["result"]
    except (OSError, urllib.error.URLError):
        return None
    return float(result[0]["value"][1]) if result else None


def check_scrape(sidecar, directory):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    config = Path(directory) / "prometheus.yml"
    config.write_text(f"""
global: {{ scrape_interval: 500ms, scrape_timeout: 500ms }}
scrape_configs:
  - job_name: outrigger
    static_configs: [ {{ targets: ["{sidecar.metrics_address}"] }} ]
""", encoding="utf-8")
    with open(Path(directory) / "prometheus.log", "wb") as log:
        child = subprocess.Popen(["prometheus", f"--config.file={config}", f"--web.listen-address={address}",
                                  f"--storage.tsdb.path={directory}/data",
                                  "--enable-feature=exemplar-storage"], stdout=log, stderr=log)
    try:
        wait_for(lambda: query(address, "up") == 1, "Prometheus reports the sidecar as up")
        total = wait_for(lambda: query(address, 'sum(outrigger_http_requests_total{direction="outbound"})'),
                         "Prometheus has the request counter")
        check(total >= REQUESTS, f"Prometheus counts {total:.0f} requests")
        samples = wait_for(lambda: query(address, "scrape_samples_scraped"), "Prometheus has counted the samples")
        check(samples < 2000, f"{samples:.0f} samples in a scrape")
        wait_for(lambda: exemplars(address, TRACE), "Prometheus has the trace of a request as an exemplar")
    finally:
        end(child)


def traced(config):
    """Enables span export; no collector receives the spans."""
    export = {"endpoint": f"http://127.0.0.1:{free_ports(1)[0]}", "sample": "0%"}
    config["telemetry"]["tracing"] = {"export": export}
    return config


def main():
    need_tools("promtool", "prometheus")
    check_rules()
    check_alerts_are_complete()
    with echo_app() as app, Sidecar(traced(base_config(app))) as sidecar, tempfile.TemporaryDirectory() as directory:
        for number in range(REQUESTS):
            check(ask(sidecar.outbound, "/")[0] == 200, f"request {number + 1}")
        check(ask(sidecar.outbound, "/status/503")[0] == 503, "a request fails, to have an error in the metrics")
        traceparent = {"traceparent": f"00-{TRACE}-00f067aa0ba902b7-01"}
        check(ask(sidecar.outbound, "/", headers=traceparent)[0] == 200, "a request with a sampled trace")
        check_promtool(sidecar)
        check_one_choice()
        check_scrape(sidecar, directory)


if __name__ == "__main__":
    main()
