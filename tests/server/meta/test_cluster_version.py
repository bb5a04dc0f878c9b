"""The cluster version rises exactly when every member reports the new version, and never falls.

Gated features are refused until then.
"""

import re
from enum import StrEnum
from pathlib import Path
from typing import Any

import msgspec
import pytest

from kvstore.base import versions
from kvstore.base.errors import UpgradePending
from kvstore.base.versions import ClusterVersion, order
from kvstore.operations import Cas
from kvstore.server.meta.cluster_version import VERSION_KEY, Upgrades
from kvstore.server.meta.members import Member, MemberRecord, Records
from kvstore.server.placement.reports import NodeReport, pack, unpack_node
from kvstore.storage.protocol import Record


class Meta:
    """A stub of the meta group that holds only the version key."""

    def __init__(self, version: str | None) -> None:
        self.record = None if version is None else Record(version.encode(), 7, 7, 1)

    def get(self, key: bytes) -> Any:
        assert key == VERSION_KEY
        return self.record


def members(*versions: str) -> Records:
    names = "abc"[: len(versions)]
    rows = [
        MemberRecord(name, name * 32, "h:1", version=version) for name, version in zip(names, versions, strict=True)
    ]
    return Records([Member(record, 3) for record in rows], {})


@pytest.mark.parametrize(
    ("lower", "higher"),
    [("", "0.2.0"), ("0.7.0", "0.10.0"), ("0.9.9", "1.0.0"), ("nonsense", "0.2.0"), ("0.7.0", "0.7.1.dev1")],
)
def test_versions_are_compared_by_their_numbers(lower: str, higher: str) -> None:
    assert order(lower) < order(higher)
    assert order("0.7.0.dev1") == order("0.7.0")


@pytest.mark.parametrize(
    ("heard", "recorded", "raised"),
    [
        ({"a": "0.7.0", "b": "0.7.0", "c": "0.7.0"}, None, "0.7.0"),
        ({"a": "0.8.0", "b": "0.7.0", "c": "0.8.0"}, None, "0.7.0"),
        ({"a": "0.8.0", "b": "0.8.0", "c": "0.8.0"}, "0.7.0", "0.8.0"),
        ({"a": "0.7.0", "b": "0.7.0"}, None, None),  # c has not reported, so its version is unknown
        ({"a": "0.7.0", "b": "", "c": "0.7.0"}, None, None),  # b reports no version: assume the oldest
        ({"a": "0.7.0", "b": "0.7.0", "c": "0.7.0"}, "0.7.0", None),
        ({"a": "0.7.0", "b": "0.7.0", "c": "0.7.0"}, "0.8.0", None),  # the version never decreases
        ({"a": "0.7.0", "b": "0.7.0", "c": "0.7.0"}, "0.3.0", "0.7.0"),  # an older cluster was stopped and started
        ({"a": "0.7.0", "b": "0.6.0", "c": "0.7.0"}, None, "0.6.0"),
        ({"a": "0.7.0", "b": "0.5.0", "c": "0.7.0"}, "0.5.0", None),
        ({}, None, None),
    ],
)
def test_it_rises_to_what_the_slowest_member_runs(
    heard: dict[str, str], recorded: str | None, raised: str | None
) -> None:
    upgrades, meta = Upgrades(), Meta(recorded)
    for name, version in heard.items():
        upgrades.hear(name * 32, version)
    writes = [one for one in upgrades.writes(members("", "", ""), meta) if one.key == VERSION_KEY]  # type: ignore[arg-type]
    expected = [] if raised is None else [Cas(0, VERSION_KEY, raised.encode(), 0 if recorded is None else 7)]
    assert writes == expected


def test_a_removed_member_holds_nothing_up_and_a_record_says_what_its_member_runs() -> None:
    upgrades = Upgrades()
    upgrades.hear("a" * 32, "0.7.0")
    upgrades.hear("b" * 32, "0.7.0")
    upgrades.hear("c" * 32, "")  # c has been removed from the cluster
    writes = upgrades.writes(members("0.6.0", "0.7.0"), Meta(None))  # type: ignore[arg-type]
    corrected, raised = writes
    assert msgspec.msgpack.decode(corrected.value or b"", type=MemberRecord).version == "0.7.0"
    assert (corrected.key, corrected.revision) == (b"members/a", 3)
    assert raised.key == VERSION_KEY


def test_a_report_of_a_node_that_says_no_version_is_read_and_so_is_one_with_more_fields_than_are_known() -> None:
    report = NodeReport("a", True, 1, 1, (), version="9.9.9")
    assert unpack_node(pack(report)) == report
    fields = list(msgspec.structs.astuple(report))
    older, newer = fields[: fields.index("9.9.9")], [*fields, "a field of the future"]
    for reported, version in ((older, ""), (newer, "9.9.9")):
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(reported), type=NodeReport).version == version


def test_a_node_stores_each_version_that_it_learns_and_assumes_none():
    stored = []
    version = ClusterVersion(persist=stored.append)
    learned = [version.learn(text) for text in ("", "0.5.0", "0.6.0", "0.6.0", "0.5.0", "nonsense")]
    assert learned == [False, True, True, False, False, False]
    assert (stored, version.text, version.is_beyond) == (["0.5.0", "0.6.0"], "0.6.0", False)
    assert version.learn("99.0.0") and version.is_beyond


class Example(StrEnum):
    TAKE = "taking a key"


def test_a_feature_is_refused_until_every_member_has_it(monkeypatch):
    monkeypatch.setitem(versions.SINCE, Example.TAKE, "0.7.0")
    version = ClusterVersion("0.6.0")
    with pytest.raises(UpgradePending, match=r"taking a key requires 0\.7\.0 or later .* is 0\.6\.0"):
        version.require(Example.TAKE)
    version.learn("0.7.0")
    version.require(Example.TAKE)


def test_the_manual_lists_every_gated_feature():
    lines = (Path(__file__).parents[3] / "docs/upgrades.md").read_text().splitlines()
    rows = {line for line in lines if re.fullmatch(r"\| .* \| \d+\.\d+\.\d+ \|", line)}
    assert rows == {f"| {feature} | {since} |" for feature, since in versions.SINCE.items()}
