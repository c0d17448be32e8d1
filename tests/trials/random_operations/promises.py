"""The promises that operations check. A run fails if one of them was never checked. Those about single requests are in
invariants.py."""

from enum import StrEnum


class Promise(StrEnum):
    EXIT_CODE = "the exit code of a command tells what happened"
    WITHDRAWN = "a bad version is withdrawn"
    PROMOTED = "a good version is promoted"
    STEERS = "the mesh can be steered"
    FULL_STORE = "the mesh can be steered while the store is full"
    STATUS = "`status` names the cause"
    RESTORED = "a restored store has the state of its snapshot"
    RECOVERS = "the shop recovers"
    TRACED = "a trace has spans of the caller and of the service"
