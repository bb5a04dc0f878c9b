"""A node persists the cluster version before it stores data that needs it."""

from __future__ import annotations

import msgspec

from kvstore import __version__
from kvstore.base.versions import ClusterVersion
from kvstore.host.version_evidence import learn_from_entries, learn_from_snapshot
from kvstore.operations import Put, encode
from kvstore.state.command import BarMerge, FingerprintedWrite, Maintain, Write, encode_payload
from kvstore.state.history import Settings
from kvstore.state.maintenance import NEVER_CORRECTED, RULES_0_4, RULES_0_5, Activate, Configure
from kvstore.storage.protocol import LogWrite
from raft import Entry, EntryKind

FIELDS = (1, b"", 0, 0, msgspec.Raw(encode([Put(0, b"k", b"v")])))


def test_only_new_commands_raise_the_version() -> None:
    persisted: list[str] = []
    version = ClusterVersion("0.2.0", persisted.append)

    def append(data: bytes) -> None:
        learn_from_entries(version, [LogWrite(2, entries=[Entry(1, 1, EntryKind.NORMAL, data)])])

    for data in (b"", b"corrupt", encode_payload(1, [Write(*FIELDS)]), encode_payload(1, [BarMerge(1, 1)])):
        append(data)
    assert persisted == []
    append(encode_payload(1, [Write(*FIELDS), FingerprintedWrite(*FIELDS, b"x")]))
    append(encode_payload(1, [Maintain.of(1, [Configure(Settings(1, 1, 1))])]))
    assert persisted == ["0.3.0"]
    append(encode_payload(1, [Write(*FIELDS), Maintain.of(1, [Activate(Settings(1, 1, 1), RULES_0_4)])]))
    assert persisted == ["0.3.0", "0.4.0"]
    append(encode_payload(1, [Maintain.of(1, [Activate(Settings(1, 1, 1), RULES_0_5)])]))
    assert persisted == ["0.3.0", "0.4.0", "0.5.0"]
    version = ClusterVersion("0.4.0")
    append(encode_payload(1, [Maintain.of(1, [NEVER_CORRECTED])]))
    assert version.text == "0.5.0"


def test_snapshot_raises_the_version_at_most_to_this_release() -> None:
    persisted: list[str] = []
    version = ClusterVersion("0.2.0", persisted.append)
    for senders in ("", "invalid", "0.2.0"):
        learn_from_snapshot(version, senders)
    assert persisted == []
    learn_from_snapshot(version, "99.0.0")
    assert persisted == [__version__]
