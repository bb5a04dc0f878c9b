"""The store's verdict on real nodes, from the records that the harness has fetched."""

from collections.abc import Mapping
from typing import Any

from kvstore.base.documents.verdict import VerdictState
from kvstore.base.health import Ailment
from kvstore.base.verdict import Absent, judge

REMEMBERED = (Ailment.DROPOUTS, Ailment.SLOW_LINK)
"""A node reports these for minutes after a fault has ended, and a second process for a while."""


def alarm(statuses: Mapping[str, Any], *, after_faults: bool) -> str | None:
    """What the verdict objects to, or None if it is healthy. A node that did not answer has the status None."""
    answered = [_forgetful(one) if after_faults else one for one in statuses.values() if one is not None]
    verdict = judge(answered, [Absent(name) for name, status in statuses.items() if status is None])
    reasons = "; ".join(reason["text"] for reason in verdict["reasons"])
    return None if verdict["state"] == VerdictState.HEALTHY else f"the verdict is {verdict['state']}: {reasons}"


def _forgetful(status: Any) -> Any:
    reasons = [one for one in status["health"]["reasons"] if one["kind"] not in REMEMBERED]
    return {**status, "duplicates": [], "health": {**status["health"], "reasons": reasons}}
