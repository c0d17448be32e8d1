"""Checks with promtool that one choice in the dashboard's filter fills all panels, although the callers of a Kubernetes
Service record the name of its port, and its pods that of their account."""

import json
import subprocess
import tempfile
from collections.abc import Iterator
from typing import Any

from harness.checks import check
from sidecar.monitoring.files import Query, choices_of_services, panel_queries, selectors

CALLER, PORT, ACCOUNT, WITHOUT_SIDECARS = "web.app", "api.app_80", "default.app", "old.app_80"
CONSTANT = {
    f'outrigger_config_info{{instance="caller",service="{CALLER}"}}',
    f'outrigger_config_info{{instance="callee",service="{ACCOUNT}"}}',
    f'outrigger_service_info{{instance="caller",service="{PORT}",instances_of="{ACCOUNT}"}}',
    *(f'outrigger_endpoints{{instance="{instance}",service="{service}",state="healthy"}}'
      for instance, service in (("caller", PORT), ("caller", WITHOUT_SIDECARS), ("callee", ACCOUNT))),
}


def growing(queries: list[Query]) -> Iterator[str]:
    """Yields a series for each other metric of the queries, on each side of a failed call."""
    names = {name for query in queries for name, _ in selectors(query.expression)}
    for name in names - {series.split("{")[0] for series in CONSTANT}:
        for instance, direction, service in (("caller", "outbound", PORT), ("callee", "inbound", ACCOUNT)):
            if name == "outrigger_retries_total" and instance == "callee":
                continue
            label = "peer" if name.startswith("outrigger_peer_") else "service"
            labels = f'instance="{instance}",direction="{direction}",{label}="{service}",source="{CALLER}",status="500"'
            for bound in (',le="1"', ',le="+Inf"') if name.endswith("_bucket") else ("",):
                yield f"{name}{{{labels}{bound}}}"


def expect(expression: str, *labels: str) -> dict[str, Any]:
    for name, value in (("service", ACCOUNT), ("source", ".*"), ("__rate_interval", "4m"), ("__range", "5m")):
        expression = expression.replace(f"${name}", value)
    return {"expr": expression, "eval_time": "5m", "exp_samples": [{"labels": one, "value": 1} for one in labels]}


def check_one_choice() -> None:
    queries = [query for query in panel_queries() if "$service" in query.expression]
    series = [{"series": one, "values": "1+0x5"} for one in CONSTANT]
    series += [{"series": one, "values": "1+9x5"} for one in growing(queries)]
    cases = [expect(f"group({query.expression})", "{}") for query in queries]
    cases.append(expect(choices_of_services(), *(f'{{service="{name}"}}' for name in (ACCOUNT, WITHOUT_SIDECARS))))
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        json.dump({"tests": [{"interval": "1m", "input_series": series, "promql_expr_test": cases}]}, file)
        file.flush()
        done = subprocess.run(["promtool", "test", "rules", file.name], capture_output=True, text=True, check=False)
    check(done.returncode == 0, f"one choice of a service fills {len(queries)} queries of panels", done.stdout + done.stderr)
