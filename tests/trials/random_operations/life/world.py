"""The machines of one life, with their network and their clock, and the means to act on them."""

import contextlib
import itertools
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from harness import testnet
from harness.member import merged
from harness.network_mesh import NetworkMesh
from harness.sidecar import Config
from harness.trial import Trial
from random_operations.journal import Journal
from random_operations.life.clock import HOUR, Clock
from random_operations.life.machine import Machine
from random_operations.life.model import Model
from random_operations.life.promises import Promise
from random_operations.life.safety import Safety
from random_operations.members import USAGE, Done, Release

# More than the servers, the members, and the banned machines that still run.
HOSTS = 16
RUNNING_BANNED = 3
SERVERS, SERVER_SERVICE = 3, "desk"
FIRST_NEW_ADDRESS, LAST_NEW_ADDRESS = 20, 250
# Each instance of a service gets a call soon.
IN_TURN = {"defaults": {"load_balancer": {"policy": "round_robin"}}}
THREADS = 32

# Returns what is still wrong; nothing if all is well.
Trouble = Callable[[], Sequence[str]]


class World(NetworkMesh):
    def __init__(self, trial: Trial, journal: Journal, release: Release, threads: ThreadPoolExecutor) -> None:
        super().__init__(trial, trial.directory)
        self.journal = journal
        # For calls and commands. Only the main thread starts sidecars, because a sidecar ends with the thread that did.
        self.threads = threads
        # These three apply to machines that are added later.
        self.release = release
        self.settings: Config = {}
        self.before_start: Callable[[Machine], None] = lambda _: None
        self.has_planted_bug = False
        self.chance = random.Random(f"{trial.seed}/world")
        self.clock = Clock(self.directory)
        self.model = Model()
        self.safety = Safety(self.model, journal, self.clock, threads)
        # Those that a fault keeps from taking part.
        self.away: list[Machine] = []
        self.numbers: Counter[str] = Counter()
        self.addresses = itertools.cycle(range(FIRST_NEW_ADDRESS, LAST_NEW_ADDRESS))

    def start(self) -> None:
        """It begins without machines."""

    # ---- machines

    def existing(self) -> list[Machine]:
        return [machine for machine in self.nodes.values() if not machine.is_scrapped]

    def present(self, machines: Sequence[Machine]) -> list[Machine]:
        return [machine for machine in machines if machine not in self.away]

    def a_server(self, but: Machine | None = None) -> Machine:
        """One on which the operator can work."""
        return self.chance.choice([server for server in self.present(self.model.servers) if server is not but])

    def new_machine(self, service: str, name: str = "") -> Machine:
        """It has an empty disk, and an address that no machine had lately. `name` is that of an earlier machine."""
        for old in [machine for machine in self.model.banned if not machine.is_scrapped][:-RUNNING_BANNED]:
            self.scrap(old)
        self.numbers[service] += 1
        host = next(host for host in self.network.hosts if all(machine.host is not host for machine in self.existing()))
        label = f"{service}-{self.numbers[service]}"
        machine = Machine(self, name or label, host, service, self.release, service == SERVER_SERVICE, label)
        machine.launcher, machine.before_start = self.clock.launcher, self.before_start
        machine.settings = merged(IN_TURN, self.settings)
        machine.change_address(self.new_address())
        self.journal.note(f"  {machine} is a new machine at {host}, with its files in {label}")
        return machine

    def new_address(self) -> str:
        used = {host.address for host in self.network.hosts}
        return next(address for number in self.addresses if (address := f"{testnet.SUBNET}.{number}") not in used)

    def scrap(self, machine: Machine) -> None:
        self.journal.note(f"  {machine} is gone for good")
        machine.close()
        machine.is_scrapped = True

    def switch_off(self, *machines: Machine) -> None:
        self.journal.note(f"  kill {list(machines)}")
        for machine in machines:
            machine.kill()

    def switch_on(self, *machines: Machine) -> None:
        self.journal.note(f"  start {list(machines)}")
        for machine in machines:
            machine.start()

    def shuffled(self, machines: Sequence[Machine]) -> list[Machine]:
        return self.chance.sample(machines, len(machines))

    # ---- the network and the clock

    def change_address(self, machine: Machine) -> None:
        old = machine.host.address
        machine.change_address(self.new_address())
        self.journal.note(f"  {machine} moves from {old} to {machine.host}")

    @contextlib.contextmanager
    def cut_off(self, *machines: Machine) -> Iterator[None]:
        """Inside, they reach only each other."""
        self.journal.note(f"  cut off {list(machines)}")
        self.put_on_side(machines, max(machine.side for machine in self.existing()) + 1)
        yield
        self.journal.note(f"  connect {list(machines)} again")
        self.put_on_side(machines, 0)

    def put_on_side(self, machines: Sequence[Machine], side: int) -> None:
        for machine in machines:
            machine.side = side
        sides = dict.fromkeys(self.network.hosts, 0) | {machine.host: machine.side for machine in self.existing()}
        self.network.partition(*([host for host in sides if sides[host] == one] for one in set(sides.values())))

    def pass_time(self, seconds: int) -> None:
        self.clock.jump(seconds)
        self.model.is_renewal_due = True
        self.journal.step(f"  {seconds // HOUR} hours pass; the clock of the mesh is {self.clock.ahead // HOUR} hours ahead")

    # ---- commands and waiting

    def run(self, machine: Machine, *arguments: object) -> Done:
        self.journal.note(f"  $ {machine.describe(*arguments)}")
        done = machine.run(*arguments)
        if done.code != 0:
            self.journal.note(f"    exit code {done.code} {' | '.join((done.stdout + done.stderr).splitlines())[-400:]}")
        return done

    def insist(self, machine: Machine, *arguments: object, accepted: Sequence[int] = (0,), unreachable: Sequence[str] = ()) -> Done:
        """Repeats a command that does no harm if it runs twice, until its exit code is accepted. A ban need not have reached
        dead members, nor those in `unreachable`."""
        def has_worked(done: Done) -> bool:
            return done.code in accepted or done.misses_only(unreachable)

        deadline = time.monotonic() + self.journal.limit_seconds
        while not has_worked(done := self.run(machine, *arguments)) and done.code != USAGE and time.monotonic() < deadline:
            self.journal.sleep(1)
        self.journal.verify(Promise.STEERS, has_worked(done), str(done))
        return done

    def expect(self, promise: str, what: str, trouble: Trouble) -> None:
        """Waits until there is no trouble, and watches safety meanwhile."""
        begun = time.monotonic()
        left: Sequence[str] = []

        def is_over() -> bool:
            nonlocal left
            for machine in self.model.machines:
                if machine.is_on and not machine.is_running:
                    self.journal.verify(Promise.RECOVERY, False, f"{machine} has exited:\n{machine.log()[-800:]}")
            if left := trouble():
                self.safety.watch()
            return not left

        self.journal.until(promise, is_over, lambda: "\n    ".join([what, *left[:12]]))
        self.journal.count(promise)
        self.journal.note(f"    {what} ({time.monotonic() - begun:.1f} s)")

    def tell(self) -> None:
        for machine in self.existing():
            self.journal.note(("banned: " if machine in self.model.banned else "") + machine.summary())
