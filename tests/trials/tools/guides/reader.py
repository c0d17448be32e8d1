"""Follows the sections of a guide whose commands name their machine in the prompt."""

import re
import shutil
import time
from collections.abc import Iterator

from harness.checks import check, wait_for
from harness.trial import Trial
from tools.joining.machines import LIMIT, Machine
from tools.start_path import Step
from tools.steps import section

# These only read, so a reader can repeat them until a change has arrived.
ONLY_READS = re.compile(r"curl |.*outrigger (members|raft status)")


def commands(block: str) -> Iterator[Step]:
    for name, command, expected in re.findall(r"^([\w-]+)\$ (.*)\n((?:(?![\w-]+\$ ).*\n)*)", block, re.MULTILINE):
        yield Step(name, command, expected)


class Reader:
    def __init__(self, trial: Trial, page: str, *names: str) -> None:
        self.page = page
        self.machines = {name: Machine(host, trial.directory) for name, host in zip(names, trial.network.hosts, strict=True)}
        self.invitation = ""

    def follow(self, title: str, on: str = "") -> str:
        """Returns the output of the last command. Blocks without prompts are for the machine `on`."""
        output = ""
        for _, language, text in section(self.page, title):
            if language == "console":
                for step in commands(text):
                    output = self.enter(step)
            elif language == "sh":
                output = self.enter(Step(on, f"set -e\n{text}", ""))
            else:
                self.machines[on].run(f"cat > {text.split()[1]} <<'END'\n{text}END")
        return output

    def enter(self, step: Step) -> str:
        machine = self.machines[step.terminal]
        if re.fullmatch(r"systemctl (enable --now|restart) outrigger", step.commands):
            restart(machine)
            return ""
        line = step.commands.replace("outrigger join ADDRESS --token TOKEN", self.invitation)
        deadline = time.monotonic() + (LIMIT if ONLY_READS.match(line) else 0)
        while True:
            done = machine.tries(f"export OUTRIGGER_NODE={step.terminal}\n{line}")
            # `status` exits with 9 when it reports a problem.
            holds = done.returncode == (9 if "status --all" in line else 0) and step.is_shown_in(done.stdout)
            if holds or time.monotonic() > deadline:
                break
            time.sleep(1)
        check(holds, f"{step.terminal}$ {step.commands.splitlines()[-1]}", done)
        if invitation := re.search(r"^outrigger join .*", done.stdout, re.MULTILINE):
            self.invitation = invitation[0]
        return done.stdout


def install(program: str, machine: Machine) -> None:
    (machine.folder / "bin" / program).symlink_to(shutil.which(program) or program)


def restart(machine: Machine) -> None:
    """Stands in for systemd, which returns when the sidecar is ready."""
    if machine.sidecar:
        machine.kill()
    machine.start()
    wait_for(machine.is_ready, f"{machine.address} is ready", LIMIT, machine.log.read_text, pause=0.2)
