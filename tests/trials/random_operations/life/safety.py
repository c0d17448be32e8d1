"""Safety: a sidecar that was seen to refuse a banned machine never admits it again.

The real certificates of each banned machine are presented to the inbound ports. So the check does not depend on what the
sidecar of the banned machine is willing to do."""

import time
from concurrent.futures import Executor

from random_operations.journal import Journal
from random_operations.life.certificates import Answer, Certificate
from random_operations.life.clock import Clock
from random_operations.life.machine import Machine
from random_operations.life.model import Model
from random_operations.life.promises import Promise

WATCH_SECONDS = 1
# The manual gives a sidecar ten seconds to close the connections of a banned machine.
CLOSING_SECONDS = 15


class Safety:
    def __init__(self, model: Model, journal: Journal, clock: Clock, threads: Executor) -> None:
        self.model, self.journal, self.clock, self.threads = model, journal, clock, threads
        self.next_watch = 0.0

    def watch(self) -> None:
        """Whatever waits calls this. It leaves out expired certificates, and does nothing if it has just looked."""
        if time.monotonic() >= self.next_watch:
            self.admissions(self.model.machines, with_expired=False)
            self.next_watch = time.monotonic() + WATCH_SECONDS

    def admissions(self, sidecars: list[Machine], with_expired: bool) -> list[str]:
        """Shows the certificates of all banned machines to those of the sidecars that respond. Returns who admits whom."""
        tries = [(sidecar, banned, certificate) for banned in self.model.banned
                 for certificate in self.certificates_of(banned, with_expired) for sidecar in sidecars if sidecar.responds]
        answers = list(self.threads.map(lambda one: self.present(*one), tries))
        self.journal.raise_if_broken()
        return [f"{sidecar} admits {banned} with {certificate}"
                for (sidecar, banned, certificate), answer in zip(tries, answers, strict=True) if answer is Answer.SERVED]

    def certificates_of(self, banned: Machine, with_expired: bool) -> list[Certificate]:
        """Its current certificate, and the earlier ones that are still valid."""
        current = banned.leaf()
        return [one for one in banned.certificates.values() if one.ends > self.clock.now() or (with_expired and one is current)]

    def present(self, sidecar: Machine, banned: Machine, certificate: Certificate) -> Answer:
        if (sidecar, banned) in self.model.learned:
            answer = certificate.present(sidecar.host)
            if answer is Answer.SERVED:
                self.journal.report(Promise.SAFETY, f"{sidecar} had refused {banned}, and now admits its {certificate}")
            elif answer is Answer.REFUSED:
                self.journal.count(Promise.SAFETY)
            return answer
        # A sidecar that refuses everybody shows nothing about a ban.
        was_serving = self.serves(sidecar)
        answer = certificate.present(sidecar.host)
        if was_serving and answer is Answer.REFUSED and certificate is banned.leaf() and self.serves(sidecar):
            self.journal.note(f"    {sidecar} refuses {banned}")
            self.model.learned[sidecar, banned] = time.monotonic()
        return answer

    def serves(self, sidecar: Machine) -> bool:
        """No rule denies a service to itself."""
        return sidecar.leaf().present(sidecar.host) is Answer.SERVED

    def knows(self, sidecar: Machine, banned: Machine) -> bool:
        self.present(sidecar, banned, banned.leaf())
        return (sidecar, banned) in self.model.learned

    def judge_call(self, sidecar: Machine, banned: Machine, what: str) -> None:
        """A call between the two has succeeded, in either direction."""
        seconds = time.monotonic() - self.model.learned.get((sidecar, banned), time.monotonic())
        if seconds > CLOSING_SECONDS:
            self.journal.report(Promise.SAFETY, f"{what}, {seconds:.0f} s after {sidecar} had refused {banned}")

    def everybody_has_learned(self) -> None:
        """Once the mesh has recovered, no sidecar has an excuse, even if it only ever saw an expired certificate."""
        for sidecar in self.model.machines:
            for banned in self.model.banned:
                self.model.learned.setdefault((sidecar, banned), time.monotonic())
