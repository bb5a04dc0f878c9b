"""The rules of a run: the generation of behaviour that its workflow code sees. Rules 0 are those of release 0.3.0.

The starter puts the rules in the run's record, and workers put them in each journal entry. Release 0.3.0 drops both
fields from whatever it writes.

Invariant: until the journal has a guard entry, the code has seen nothing that differs between the rules. A 0.3.0 worker
           can therefore continue such a run, which then keeps rules 0. It pauses a run that has a guard, because its
           replay never reaches that entry.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.runs.records import Entry, Run

RULES = 1
GUARD = "rules"  # the position and the kind of the guard entry
INPUT = "input"  # the position of the entry with the validated input. It is a patch, which older releases ignore


def rules_of(run: Run, journal: Mapping[str, Entry]) -> int:
    if GUARD in journal:
        return journal[GUARD].rules
    return min((entry.rules for entry in journal.values()), default=run.rules)


def guard(reason: str) -> Entry:
    """A 0.3.0 worker shows the name when it pauses. The early time makes a 0.3.0 client's retry keep the entry."""
    return Entry(GUARD, GUARD, f"needs a worker of release 0.4.0 or later: {reason}", "completed", 1, 1)
