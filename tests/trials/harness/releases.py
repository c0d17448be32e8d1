"""Provides the binary of the last release, for trials of a mesh with two releases. As a program, it builds that
release, or that of the given commit, and prints its path. Standard library only."""

import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from harness.needs import skip
from harness.programs import ROOT, TARGET

# The commit of the last release. docs/internals/releasing.md lists all of them.
LAST = "9e13553e"
# For the trials of what only sidecars of this release need.
RELEASE_0_5 = "f3e57673"


def last_release() -> Path:
    return release(LAST)


def release(commit: str) -> Path:
    """Returns its binary, which is built from git once, in some minutes. OUTRIGGER_LAST_BIN gives that of the last."""
    if commit == LAST and (given := os.environ.get("OUTRIGGER_LAST_BIN")):
        return Path(given)
    program = TARGET / "released" / "-".join([commit, *features(commit)]) / "outrigger"
    program.parent.mkdir(parents=True, exist_ok=True)
    # Trials run side by side, and would build in the same directory.
    with program.with_name("lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not program.exists():
            build(commit, program)
    return program


def features(commit: str) -> list[str]:
    return ["kubernetes"] if commit == LAST else []


def build(commit: str, program: Path) -> None:
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode != 0:
        skip("history", f"cannot read commit {commit}; try `git fetch --unshallow`: {archive.stderr.decode().strip()}")
    target = program.with_name("target")
    settings = {"CARGO_INCREMENTAL": "0", "CARGO_PROFILE_DEV_DEBUG": "0"}
    # Outside of the repository, where Cargo would take it for a member of the workspace.
    with tempfile.TemporaryDirectory(prefix="outrigger-") as source:
        subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
        command = ["cargo", "build", "--quiet", "--locked", "--bin", "outrigger", "--target-dir", str(target)]
        command += [f"--features={name}" for name in features(commit)]
        subprocess.run(command, cwd=source, env=os.environ | settings, check=True)
    (target / "debug/outrigger").rename(program)
    shutil.rmtree(target)


if __name__ == "__main__":
    print(release(sys.argv[1] if len(sys.argv) > 1 else LAST))
