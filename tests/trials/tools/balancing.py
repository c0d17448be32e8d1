"""The plain proxy: the README's section "Balance three backends" and the guide "Balance requests" as they are printed, and
the README's file under load before three nginx servers that it knows by name. Also the guide "Share one queue", with gunicorn.
Arguments select the cases. Needs root."""

import re
import shlex
import sys
from collections.abc import Callable
from pathlib import Path

from harness.checks import check, wait_for
from harness.needs import missing_tools, need_tools, not_tried, skip
from harness.programs import ROOT, echo_binary
from harness.testnet import missing
from harness.trial import Trial
from tools.guides.reader import install
from tools.joining.machines import LIMIT, Machine
from tools.start_path import Step, Terminal

# The last line of a step that only reads. A busy machine may need longer than the pause on the page.
READING = re.compile(r"^sleep \d+; (.*)\Z", re.MULTILINE)
NGINX = """user root; daemon off; master_process off; pid {name}.pid; error_log {name}.log; events {{}}
http {{ access_log off; server {{ listen {address}:8080; add_header X-Instance {name}; return 200; }} }}"""
COUNT = 'curl -sI "127.0.0.1:8000/?[1-90]" | grep X-Instance | sort | uniq -c'


def blocks(text: str) -> list[tuple[str, str]]:
    return re.findall(r"^```(\w+)\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def readme_blocks() -> list[tuple[str, str]]:
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    return blocks(text.split("\n## Balance three backends\n")[1].split("\n## ")[0])


def until_shown(terminal: Terminal, command: str, expected: str) -> None:
    step = Step("", command, expected)
    wait_for(lambda: step.is_shown_in(terminal.enter(command)[1]), f"$ {command}", LIMIT,
             lambda: f"expected:\n{expected}\nprinted:\n{terminal.output.read_text()}", pause=1)


def check_load(output: str) -> None:
    has_failures = "Non-2xx" in output or re.search(r"Socket errors: .*(connect|read|write) [1-9]", output)
    check(re.search(r"[1-9]\d+ requests in", output) and not has_failures, "no request of the load fails", output)


def follow(terminal: Terminal, page: list[tuple[str, str]]) -> None:
    for (language, text), (next_language, expected) in zip(page, [*page[1:], ("", "")], strict=True):
        if language == "yaml":
            (terminal.directory / "proxy.yaml").write_text(text)
            succeeded, output = terminal.enter("outrigger check proxy.yaml")
            check(succeeded and "warning[" not in output, "the file has no findings", output)
        elif language == "sh":
            # The programs are built already.
            commands = re.sub(r"^cargo build .*\n", "", text).strip()
            succeeded, output = terminal.enter(commands)
            if next_language != "text":
                check(succeeded, f"$ {commands.splitlines()[-1]}", output)
            elif Step("", commands, expected).is_shown_in(output):
                check(True, f"$ {commands.splitlines()[-1]}")
            else:
                reading = READING.search(commands)
                check(reading, "the step can be repeated", output)
                until_shown(terminal, reading[1] if reading else "", expected)
            if commands.startswith("wrk"):
                check_load(output)


def readme(terminal: Terminal, _: Machine) -> None:
    follow(terminal, readme_blocks())


def guide(terminal: Terminal, _: Machine) -> None:
    follow(terminal, blocks((ROOT / "docs/guides/traffic/balance.md").read_text(encoding="utf-8")))


def queue_guide(terminal: Terminal, machine: Machine) -> None:
    install("gunicorn", machine)
    follow(terminal, blocks((ROOT / "docs/guides/traffic/queue.md").read_text(encoding="utf-8")))


def nginx_by_name(terminal: Terminal, machine: Machine) -> None:
    def name_hosts(**addresses: str) -> None:
        (machine.etc / "hosts").write_text("".join(f"{address} {name}\n" for name, address in addresses.items()))

    def start(name: str, address: str) -> None:
        file = terminal.directory / f"{name}.conf"
        file.write_text(NGINX.format(name=name, address=address))
        terminal.enter(f"nginx -e stderr -p $PWD -c {shlex.quote(str(file))} & {name}=$!")

    def until_shares(**shares: int) -> None:
        until_shown(terminal, COUNT, "".join(f"{share} X-Instance: {name}\n" for name, share in shares.items()))

    def under_load(change: str, until: Callable[[], None]) -> None:
        terminal.enter(f"wrk -t 1 -c 8 -d 10m --timeout 1m http://127.0.0.1:8000/ >load & load=$!; sleep 1; {change}")
        until()
        check_load(terminal.enter("sleep 1; kill -INT $load; wait $load; cat load")[1])

    def metric(line: str) -> Callable[[], None]:
        return lambda: until_shown(terminal, "curl -s 127.0.0.1:15020/metrics", line)

    install("nginx", machine)
    (machine.var / "nginx").mkdir()
    for number in (1, 2, 3):
        start(f"app{number}", f"127.0.0.1{number}")
    name_hosts(app1="127.0.0.11", app2="127.0.0.12")
    (terminal.directory / "proxy.yaml").write_text(re.sub(r"localhost:900(\d)", r"app\1:8080", readme_blocks()[0][1]))
    terminal.enter("outrigger run --config proxy.yaml >proxy.log 2>&1 &")
    until_shown(terminal, "outrigger status", "… cannot resolve app3…")
    until_shown(terminal, COUNT.replace("90", "80"), "60 X-Instance: app1\n20 X-Instance: app2")
    name_hosts(app1="127.0.0.11", app2="127.0.0.12", app3="127.0.0.13")
    until_shares(app1=54, app2=18, app3=18)

    under_load("sed -i 's/weight: 3/weight: 8/' proxy.yaml", metric('outrigger_config_reloads_total{result="success",trigger="file"} 1'))
    until_shares(app1=72, app2=9, app3=9)
    under_load("kill -KILL $app3", metric('outrigger_endpoints{service="shop",state="unhealthy"} 1'))
    until_shares(app1=80, app2=10)

    # It comes back with another address.
    start("app3", "127.0.0.14")
    name_hosts(app1="127.0.0.11", app2="127.0.0.12", app3="127.0.0.14")
    until_shares(app1=72, app2=9, app3=9)


CASES = {case.__name__: case for case in (readme, guide, queue_guide, nginx_by_name)}
PROGRAMS = {"queue_guide": "gunicorn", "nginx_by_name": "nginx"}


def main() -> None:
    if unmet := missing():
        skip(*unmet)
    need_tools("curl", "unshare", "wrk")
    for name in sys.argv[1:] or CASES:
        print(f"--- {name}", flush=True)
        if name in PROGRAMS and (unmet := missing_tools(PROGRAMS[name])):
            not_tried(*unmet)
            continue
        with Trial(hosts=1) as trial:
            machine = Machine(trial.network.hosts[0], trial.directory)
            (machine.folder / "bin/echo_app").symlink_to(Path(echo_binary()).resolve())
            CASES[name](Terminal(trial, machine, "terminal"), machine)


if __name__ == "__main__":
    main()
