"""Judges a stored instance whose class had other fields.

Invariant: no stored field is dropped in silence. A reader cannot tell whether its class has lost that field, or the
           sender's is newer, so either is a breach: see checks.
"""

from collections.abc import Collection
from typing import Any

from kvstore.workflows.values.checks import Breach, notice
from kvstore.workflows.values.instances import ClassLayout, plan_of


class LosesFields(ValueError):
    """Reading the instance by this hint would drop data or behaviour."""


class Renamed(LosesFields):
    """The class has both lost and gained fields since the instance was stored."""

    def __init__(self, plan: ClassLayout, lost: str, gained: str) -> None:
        remedy = f', or set `{gained}` in a `mode="before"` model validator' if plan.base_model else ""
        super().__init__(
            f"{plan.kind.__name__} has lost the field `{lost}` and gained `{gained}`, which may be its new name. "
            f"Restore `{lost}`{remedy}"
        )


class LostMember(LosesFields):
    """An enum no longer has the member that was stored. Its value may now be that of another."""

    def __init__(self, kind: type, name: str) -> None:
        super().__init__(f"{kind.__name__} has lost the member `{name}`. Restore it, if only as an alias")


def check_layout(name: str, keys: Collection[Any], records: tuple[type, ...]) -> None:
    """For the class of this name, which had these keys. Raises Renamed."""
    if len(own := [one for one in records if one.__name__ == name]) == 1:
        plan = plan_of(own[0])
        if lost := [key for key in keys if key not in (*plan.keys, *plan.keys.values(), *plan.tag)]:
            if gained := [field for field, key in plan.keys.items() if key not in keys and field not in keys]:
                raise Renamed(plan, lost[0], gained[0])
            report_dropped(name, lost[0])


def report_dropped(name: str, field: str) -> None:
    remedy = "Keep a field until its runs have finished, and upgrade workers before callers send a new one"
    notice(Breach(f"{name}.{field}", "was stored, but the class in this process lacks that field", remedy))
