"""The words for disk damage that the event log, the dashboard and `kvctl doctor` share.

Invariant: no text here contains a finding's detail, which may quote a key.
"""

from collections.abc import Mapping

from kvstore.base import documents
from kvstore.base.damage import NO_SHARD, Repair

RECENT_MS = 3 * 86_400_000  # how long repaired damage is reported; enough to outlast a weekend

_REPAIRS: Mapping[str, str] = {
    Repair.WAITING: "the replica waits until the others can do without it",
    Repair.CHECKING: "the file was rewritten, and is being checked for shards that lost records",
    Repair.REBUILDING: "its data is being copied from other replicas",
    Repair.NO_COPY: "there is no other replica, so the damaged data must be written again, or restored",
    Repair.REBUILT: "the replica was rebuilt",
    Repair.REMOVED: "the replica was removed from the node",
    Repair.REWRITTEN: "the file was rewritten from its intact records",
    Repair.CLEARED: "the damaged records are no longer needed, or can be read again",
    Repair.REPLACED: "the directory was set aside, and the node joined as a new member",
}


def is_current(repaired_ms: int, now_ms: int) -> bool:
    """Whether a finding is unrepaired, or was repaired recently."""
    return not repaired_ms or now_ms - repaired_ms < RECENT_MS


def unrepaired_shards(disk: documents.Disk | documents.DiskSummary | None) -> frozenset[int]:
    """From the `disk` section of a node's status or stats. May include NO_SHARD."""
    return frozenset(one["shard"] for one in (disk["findings"] if disk else ()) if not one["repaired_ms"])


def repair_text(repair: str) -> str:
    """A later release's state is shown by its name."""
    return _REPAIRS.get(repair, repair)


def place_text(file: str, shard: int) -> str:
    """`file` is empty if it is not known."""
    file = file or "the data directory"
    return file if shard == NO_SHARD else f"{file}, shard {shard}"
