"""Infers the cluster version from replicated data, which can reach a node before the placement driver's reply does.

Persisting cluster version 0.3 raises the directory's format, so that 0.2 refuses to open it.

Invariant: a node persists that version before it stores an entry or snapshot that 0.2 cannot read.
Invariant: the version never exceeds the cluster's record, since a leader proposes new commands only once it has risen.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvstore import __version__
from kvstore.base.errors import DamagedRecord
from kvstore.base.versions import SINCE, ClusterVersion, Feature, order
from kvstore.state.command import BarMerge, CommitMerge, PrepareMerge, RollbackMerge, Split, Write, decode_payload
from kvstore.storage.protocol import LogWrite
from raft import Entry, EntryKind

_COMMANDS_OF_0_2 = frozenset((Write, Split, PrepareMerge, CommitMerge, RollbackMerge, BarMerge))


def learn_from_entries(version: ClusterVersion, writes: Iterable[LogWrite]) -> None:
    """Call before submitting `writes`. Raises StorageFault."""
    if not version.allows(Feature.HISTORY) and any(_is_new(entry) for write in writes for entry in write.entries):
        version.learn(SINCE[Feature.HISTORY])


def learn_from_snapshot(version: ClusterVersion, senders: str) -> None:
    """Adopt the sender's view of the cluster version before installing its snapshot. Raises StorageFault."""
    version.learn(min(__version__, senders, key=order))


def _is_new(entry: Entry) -> bool:
    """New operations inside a plain write need no check: the shard's activation command precedes them."""
    if entry.kind != EntryKind.NORMAL or not entry.data:
        return False
    try:
        return any(type(command) not in _COMMANDS_OF_0_2 for command in decode_payload(entry.data).commands)
    except DamagedRecord:
        return False  # applying the entry reports it
