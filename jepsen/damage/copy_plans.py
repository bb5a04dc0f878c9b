"""The plan of a round of copy_rounds.py."""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum


class Fault(StrEnum):
    ROLLBACK_ONE = "rollback-one"
    ROLLBACK_MAJORITY = "rollback-majority"
    ROLLBACK_ALL = "rollback-all"
    CLONE = "clone"
    EMPTY = "empty"
    EMPTY_ALL = "empty-all"
    POWER_CUT = "power-cut"


class Occasion(StrEnum):
    """What makes a node write a side file."""

    FIRST_START = "first start"
    START = "start"
    STOP = "stop"
    SCRUB = "end of a scrub"
    NEW_POLICY = "change of the policy"
    SWAP = "swap of its directory"


FAULT_WEIGHTS = {Fault.ROLLBACK_MAJORITY: 2, Fault.ROLLBACK_ALL: 3, Fault.CLONE: 2, Fault.POWER_CUT: 6}  # others: 1
WRITTEN_AT = {
    "FORMAT": (Occasion.FIRST_START, Occasion.START, Occasion.STOP),
    "SUSPECT": (Occasion.FIRST_START, Occasion.START, Occasion.STOP),
    "MEMBER": (Occasion.FIRST_START,),
    "HEALTH": (Occasion.FIRST_START, Occasion.SCRUB),
    "policy": (Occasion.FIRST_START, Occasion.NEW_POLICY),
    "STALE": (Occasion.SWAP,),
    "": (Occasion.FIRST_START,),
}
"""By the start of a file's name. The last row covers the files that no other names."""
FIRST_FILES = 8  # a first start writes at least this many


@dataclass(frozen=True, slots=True)
class CopyPlan:
    """Each fault reads only its own fields."""

    fault: Fault
    newest_last: bool  # a rollback starts the newest copy after the others have accepted writes
    torn: bool  # a clone's journal is later than its other files
    file: str  # the power is cut after a write to a file whose name starts like this,
    skip: int  # not counting this many such files
    occasion: Occasion
    keeps_names: bool  # see `power_cuts.cut_power`

    @classmethod
    def draw(cls, rng: random.Random, faults: Sequence[Fault]) -> CopyPlan:
        (fault,) = rng.choices(faults, [FAULT_WEIGHTS.get(one, 1) for one in faults])
        file = rng.choice(list(WRITTEN_AT))
        skip, occasion = 0 if file else rng.randrange(FIRST_FILES), rng.choice(WRITTEN_AT[file])
        return cls(fault, rng.random() < 0.6, rng.random() < 0.5, file, skip, occasion, rng.random() < 0.6)
