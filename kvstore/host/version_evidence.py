"""Infers the cluster version from replicated data, which can reach a node before the placement driver's reply does.

Persisting a cluster version raises the directory's format, so that older releases refuse to open it.

Invariant: a node persists a version before it stores an entry or snapshot that the releases before it cannot read.
Invariant: the version never exceeds the cluster's record, since a leader proposes new commands only once it has risen.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from kvstore import __version__
from kvstore.base.errors import DamagedRecord
from kvstore.base.versions import OLDEST, SINCE, ClusterVersion, Feature, order
from kvstore.state.command import (
    BarMerge,
    Command,
    CommitMerge,
    Maintain,
    PrepareMerge,
    RollbackMerge,
    Split,
    Write,
    decode_payload,
)
from kvstore.state.maintenance import RULES_NEWEST, RULES_SINCE, Activate, CorrectTime
from kvstore.storage.protocol import LogWrite
from raft import EntryKind

_COMMANDS_OF_0_2 = frozenset((Write, Split, PrepareMerge, CommitMerge, RollbackMerge, BarMerge))
_MAINTAIN = b"\x96\x12"  # how every Maintain command starts: an array of six, and its tag


def learn_from_entries(version: ClusterVersion, writes: Iterable[LogWrite]) -> None:
    """Call before submitting `writes`, which then wait for the version."""
    if version.allows(RULES_SINCE[RULES_NEWEST]):
        return
    for write in writes:
        for entry in write.entries:
            if entry.kind != EntryKind.NORMAL or (version.allows(Feature.HISTORY) and _MAINTAIN not in entry.data):
                continue
            with suppress(DamagedRecord):  # applying the entry reports it
                for command in decode_payload(entry.data).commands:
                    version.learn(_first_version(command))


def learn_from_snapshot(version: ClusterVersion, senders: str) -> None:
    """Adopt the sender's view of the cluster version before installing its snapshot, which waits for the log."""
    version.learn(min(__version__, senders, key=order))


def _first_version(command: Command) -> str:
    """New operations and steps need no check of their own: the shard's activation precedes them. A CorrectTime is
    the exception, since the meta group takes it too."""
    if type(command) is Maintain and CorrectTime in map(type, command.steps()):
        return SINCE[Feature.TIME_CORRECTION]
    if type(command) is Maintain and (rules := [step.rules for step in command.steps() if type(step) is Activate]):
        return SINCE[RULES_SINCE.get(max(rules), RULES_SINCE[RULES_NEWEST])]
    return OLDEST if type(command) in _COMMANDS_OF_0_2 else SINCE[Feature.HISTORY]
