"""Fails if the instructions of a request differ from their record by more than 3 %. Other work on the machine can add
4 %, so it must be idle. The record is for a debug build, so this notices more work, and not a lost optimisation."""

import json
import platform
import subprocess
import sys

from harness.checks import check
from harness.needs import need_tools, skip
from harness.programs import ROOT, echo_app, outrigger_binary

# With the pinned compiler. Change them in the commit that changes the cost, and say why.
RECORD = {"GET, caller": 367_000, "GET, callee": 520_000, "gRPC, caller": 746_000, "gRPC, callee": 890_000, "POST, alone": 711_000}
TOLERANCE = 0.03


def main() -> None:
    need_tools("valgrind", "h2load", "openssl")
    if platform.machine() != "x86_64":
        skip("x86-64", "the record is for this architecture")
    with echo_app() as app:
        command = [sys.executable, f"{ROOT}/benches/peers/instructions.py", outrigger_binary(), app]
        counts = json.loads(subprocess.check_output(command))
    for name, record in RECORD.items():
        check(abs(counts[name] / record - 1) <= TOLERANCE, f"{name}: {counts[name]:.0f} instructions, recorded {record}",
              f"{counts}; benches/peers/budget.py shows where they go")


if __name__ == "__main__":
    main()
