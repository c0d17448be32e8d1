"""The promises that the life of a mesh checks."""

from enum import StrEnum


class Promise(StrEnum):
    SAFETY = "a sidecar that knows of a ban never admits that machine again"
    RECOVERY = "every machine that is not banned serves again without a command"
    BANS = "a banned machine can call nobody, and gets no calls"
    STEERS = "the mesh can be steered"
    STATUS = "`status` names the cause"
    ALARM = "`status --all` finds a problem once calls have failed for 15 s"
    ALL_CLEAR = "`status --all` finds no problem after the recovery"
    NO_FAILURE = "no request fails during an upgrade"
    LOADED = "a long run has its load and its renewals"
    UNDISTURBED = "the lasting sidecars keep running, and no request from the caller to its callee fails"
    FLAT = "what the lasting sidecars hold stays flat"
