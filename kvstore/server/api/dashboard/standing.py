"""What the verdict means for each node and shard, in the words that the dashboard and `kvctl top` show.

Invariant: nothing here finds a fault. It only looks up the verdict's reasons, and adds each member's gossip state.
"""

from collections.abc import Mapping
from enum import IntEnum

from kvstore.base import documents
from kvstore.base.documents.feed import Standing
from kvstore.base.documents.verdict import Fault, Verdict
from kvstore.base.health import Ailment
from kvstore.base.verdict import OUTAGES, reasons_of

GOOD, INFO, WARNING, BAD = "good", "info", "warning", "bad"
SEVERE = OUTAGES | {Fault.DOWN, Fault.DISK_FULL, Fault.DAMAGE}


class Trouble(IntEnum):
    """Shard problems, in order of increasing severity. feed.js has the same numbers."""

    NONE = 0
    LEARNING = 1  # a replica is being added
    NOT_FOLLOWING = 2
    REPLICA_DOWN = 3
    NO_QUORUM = 4
    LEADERLESS = 5


TROUBLES = {
    Trouble.NONE: "well",
    Trouble.LEARNING: "a replica is being added",
    Trouble.NOT_FOLLOWING: "a replica does not follow",
    Trouble.REPLICA_DOWN: "a replica is down",
    Trouble.NO_QUORUM: "no quorum",
    Trouble.LEADERLESS: "no leader",
}
_OF_SHARDS: Mapping[str, Trouble] = {
    Fault.NO_LEADER: Trouble.LEADERLESS,
    Fault.NO_QUORUM: Trouble.NO_QUORUM,
    Fault.NOT_FOLLOWING: Trouble.NOT_FOLLOWING,
}
_OF_NODES: Mapping[str, str] = {
    Fault.DISK_FULL: "disk full",
    Fault.DAMAGE: "disk damaged",
    Fault.UNHEALTHY: "unhealthy",
    Fault.ISOLATED: "isolated",
    Fault.NOT_FOLLOWING: "not following",
    Fault.MEMORY: "over budget",
    Fault.UNCHECKED: "unchecked",
}
_OF_AILMENTS: Mapping[str, str] = {
    Ailment.SLOW_LOG: "disk slow",
    Ailment.SLOW_FLUSH: "disk slow",
    Ailment.DIVERGED: "diverged",
    Ailment.CLOCK: "clock off",
    Ailment.UNREACHABLE: "link cut",
    Ailment.DROPOUTS: "unsteady",
    Ailment.SLOW_LINK: "link slow",
}


def troubles(verdict: Verdict | None) -> dict[int, Trouble]:
    """The worst trouble of each shard that the verdict names."""
    reasons = verdict["reasons"] if verdict else []
    down = {name for one in reasons if one["kind"] in (Fault.DOWN, Fault.REPLACING) for name in one["nodes"]}
    found: dict[int, Trouble] = {}
    for reason in reasons:
        if (trouble := _OF_SHARDS.get(reason["kind"])) is None:
            continue
        if trouble is Trouble.NOT_FOLLOWING and not down.isdisjoint(reason["nodes"]):
            trouble = Trouble.REPLICA_DOWN
        for shard in reason["shards"]:
            found[shard] = max(trouble, found.get(shard, trouble))
    return found


def standing_of(row: documents.NodeRow, verdict: Verdict | None) -> Standing:
    kinds = [one["kind"] for one in (verdict["reasons"] if verdict else ()) if row["name"] in one["nodes"]]
    if row["replacing"] or Fault.REPLACING in kinds:
        return Standing(text="replacing", level=WARNING, up=False)
    if row["state"] in ("dead", "left") or row["answers"] is False or Fault.DOWN in kinds:
        return Standing(text="no answer" if row["state"] == "alive" else row["state"], level=BAD, up=False)
    if row["state"] == "suspect":
        return Standing(text="suspect", level=WARNING, up=True)
    for kind in kinds:
        if text := _OF_NODES.get(kind):
            if kind == Fault.UNHEALTHY:
                text = _OF_AILMENTS.get(next(iter(reasons_of(row)), ""), text)
            return Standing(text=text, level=BAD if kind in SEVERE else WARNING, up=True)
    if row["slow"]:
        return Standing(text="slow", level=WARNING, up=True)
    return (
        Standing(text="draining", level=INFO, up=True)
        if row["draining"]
        else Standing(text="alive", level=GOOD, up=True)
    )
