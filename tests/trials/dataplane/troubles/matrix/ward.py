"""Runs one cell. Each proxy has three instances of its own, and all proxies get the same load at the same time, so that a
pause of the machine affects all of them."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

from dataplane.proxy_trial import HAPROXY, Ports, ProxyTrial, answers
from dataplane.troubles import network
from dataplane.troubles.matrix.cells import FLAP_SECONDS, HEALTHY_SECONDS, INSTANCES, SICK, Cell, Sickness, Traffic
from dataplane.troubles.matrix.instance import Instance
from dataplane.troubles.matrix.load import ONE_POLL_SECONDS, POLL_SECONDS, Clients, Outcome, Request, plan
from harness.trial import certificate_files

# A request that reaches a healthy instance this late has waited for the sick one.
DELAYED_SECONDS = 0.5


class Ward(ProxyTrial):
    """One proxy with its instances. `certificates` is the directory of `issue_certificates`."""

    def __init__(self, cell: Cell, kind: str, directory: Path, ports: Ports, certificates: Path) -> None:
        super().__init__(kind, directory, ports, is_quick=False)
        self.cell = cell
        self.certificate_directory = certificates
        self.instances = [Instance(number, ports.take()) for number in range(INSTANCES)]

    async def open(self) -> None:
        for instance in self.instances:
            await instance.listen()
        self.proxy_for([f"127.0.0.1:{instance.port}" for instance in self.instances])

    def mtls(self, service: str) -> dict[str, Any]:
        return {"ca": certificate_files(self.certificate_directory / service)}

    def sidecar(self, name: str, config: dict[str, Any]) -> None:
        if name == "caller" and self.cell.traffic == Traffic.STICKY:
            config["services"]["app"]["session_affinity"] = {"cookie": "instance"}
        if name == "caller" and self.cell.is_checked:
            check: dict[str, Any] = {"grpc": {}} if self.cell.traffic == Traffic.GRPC else {"path": "/health"}
            check |= {"interval": "500ms", "timeout": "450ms", "unhealthy_threshold": 2, "healthy_threshold": 10}
            config["services"]["app"]["health_check"] = check
        super().sidecar(name, config)

    def haproxy(self, addresses: list[str]) -> None:
        """Unlike the sidecar, HAProxy is told about the application: a health check, and the time that each path needs."""
        probe = self.ports.take()
        longest_poll = ONE_POLL_SECONDS if self.cell.traffic == Traffic.ONE_POLL else POLL_SECONDS[1]
        protocol = "proto h2 check-proto h1" if self.cell.traffic == Traffic.GRPC else ""
        servers = "\n".join(f" server s{number} {address} cookie s{number} {protocol}"
                            for number, address in enumerate(addresses))
        path = self.write("haproxy.cfg", f"""
global
 nbthread 1
 maxconn 1000
defaults
 mode http
 timeout client 1m
 timeout connect 1s
 timeout check 1s
 # Long enough for the slow instance, and short enough for a retry before the client gives up.
 timeout server 2s
frontend probe
 bind 127.0.0.1:{probe}
 monitor-uri /
frontend app
 bind 127.0.0.1:{self.port}
 default_backend instances
backend instances
 balance leastconn
 {"cookie instance insert indirect nocache" if self.cell.traffic == Traffic.STICKY else ""}
 option abortonclose
 retries 3
 retry-on all-retryable-errors
 option redispatch 1
 http-request disable-l7-retry if METH_POST
 http-request set-timeout server {longest_poll + 1}s if {{ path_beg /poll/ }}
 option httpchk
 http-check send meth GET uri /health ver HTTP/1.1 hdr host app.test
 http-check expect status 200
 # Finds a body that is incomplete.
 http-check expect string the-end
 # With `rise`, an instance that flaps stays out.
 default-server check inter 500ms fall 2 rise 10 observe layer7 error-limit 3 on-error mark-down tcp-ut 2s
{servers}
""")
        self.run("haproxy", ["haproxy", "-db", "-f", path], lambda: answers(probe, "/"))

    async def make_sick(self, sick_at: float) -> None:
        await asyncio.sleep(sick_at - asyncio.get_running_loop().time())
        instance = self.instances[SICK]
        if self.cell.sickness == Sickness.LOSES_PACKETS:
            # With two sidecars, the second one vanishes together with its application.
            await asyncio.to_thread(network.lose_packets, self.far_ports[SICK])
        elif self.cell.sickness == Sickness.REFUSES:
            instance.crash()
        elif self.cell.sickness == Sickness.FLAPS:
            while True:
                instance.crash()
                await asyncio.sleep(FLAP_SECONDS)
                await instance.listen()
                await asyncio.sleep(FLAP_SECONDS)
        else:
            instance.sickness = self.cell.sickness

    async def serve(self, requests: list[Request], sick_at: float) -> list[Outcome]:
        async with asyncio.TaskGroup() as tasks:
            sickness = tasks.create_task(self.make_sick(sick_at))
            outcomes = await Clients(self.port, self.cell.traffic).run(requests, sick_at)
            sickness.cancel()
        if ended := [name for name, child in self.children.items() if child.poll() is not None]:
            raise RuntimeError(f"ended during the run of {self.kind}: {', '.join(ended)}")
        for outcome in outcomes:
            outcome.has_met_sick = self.has_met_sick(outcome)
        return outcomes

    def has_met_sick(self, outcome: Outcome) -> bool:
        """An instance that refuses or is unreachable counts no requests, so this also asks the healthy ones."""
        number = outcome.request.number
        if number in self.instances[SICK].arrivals or any(number in instance.retries for instance in self.instances):
            return True
        return not any(instance.arrivals[number] < outcome.started + DELAYED_SECONDS
                       for instance in self.instances if number in instance.arrivals)


def play(cell: Cell, kinds: list[str], seed: int, ports: list[int], directory: Path) -> dict[str, list[Outcome]]:
    """Returns the outcomes of each kind of sidecar, and those of HAProxy."""
    async def serve_all() -> list[list[Outcome]]:
        for ward in wards:
            await ward.open()
        requests, sick_at = plan(cell.traffic, seed), asyncio.get_running_loop().time() + HEALTHY_SECONDS
        return await asyncio.gather(*(ward.serve(requests, sick_at) for ward in wards))

    if cell.sickness == Sickness.LOSES_PACKETS:
        network.enter()
    shared = Ports(iter(ports))
    with contextlib.ExitStack() as ends:
        # HAProxy is last: the instances do not respond while a proxy starts, and its checks would notice that.
        wards = [ends.enter_context(Ward(cell, kind, directory / kind, shared, directory.parent)) for kind in (*kinds, HAPROXY)]
        return {ward.kind: outcomes for ward, outcomes in zip(wards, asyncio.run(serve_all()), strict=True)}
