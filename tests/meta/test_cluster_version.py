"""The cluster version rises exactly when every member reports the new version, and never falls.

Gated features are refused until then.
"""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from kvstore import __version__
from kvstore.admin.placement import PlacementAdmin
from kvstore.base.errors import Code
from kvstore.base.versions import OLDEST, SINCE, ClusterVersion, Feature, order
from kvstore.meta.cluster_version import VERSION_KEY, Upgrades
from kvstore.meta.members import Member, MemberRecord, Records
from kvstore.operations import Cas, Restore
from kvstore.placement.reports import NodeReport, pack, unpack_node
from kvstore.state.command import PrepareMerge
from kvstore.storage.protocol import Record
from kvstore.wire.stream import Refused, Results
from tests.replica.world import World, simulated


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
    [("", "0.2.0"), ("0.2.0", "0.10.0"), ("0.9.9", "1.0.0"), ("nonsense", "0.2.0"), ("0.2.0", "0.2.1.dev1")],
)
def test_versions_are_compared_by_their_numbers(lower: str, higher: str) -> None:
    assert order(lower) < order(higher)
    assert order("0.2.0.dev1") == order("0.2.0")


@pytest.mark.parametrize(
    ("heard", "recorded", "raised"),
    [
        ({"a": "0.2.0", "b": "0.2.0", "c": "0.2.0"}, None, "0.2.0"),
        ({"a": "0.3.0", "b": "0.2.0", "c": "0.3.0"}, None, "0.2.0"),
        ({"a": "0.3.0", "b": "0.3.0", "c": "0.3.0"}, "0.2.0", "0.3.0"),
        ({"a": "0.2.0", "b": "0.2.0"}, None, None),  # c has not reported, so its version is unknown
        ({"a": "0.2.0", "b": "", "c": "0.2.0"}, None, None),  # b reports no version: assume the oldest
        ({"a": "0.2.0", "b": "0.2.0", "c": "0.2.0"}, "0.2.0", None),
        ({"a": "0.2.0", "b": "0.2.0", "c": "0.2.0"}, "0.3.0", None),  # the version never decreases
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
    upgrades.hear("a" * 32, "0.2.0")
    upgrades.hear("b" * 32, "0.2.0")
    upgrades.hear("c" * 32, "")  # c has been removed from the cluster
    writes = upgrades.writes(members("0.1.0", "0.2.0"), Meta(None))  # type: ignore[arg-type]
    corrected, raised = writes
    assert msgspec.msgpack.decode(corrected.value or b"", type=MemberRecord).version == "0.2.0"
    assert (corrected.key, corrected.revision) == (b"members/a", 3)
    assert raised.key == VERSION_KEY


def test_a_nodes_cluster_version_only_rises() -> None:
    version = ClusterVersion()
    assert (version.text, any(map(version.allows, Feature))) == (OLDEST, False)
    assert not any(version.allows(feature) for feature in Feature)
    assert version.learn(__version__)
    assert version.allows(Feature.MERGE)
    assert not version.learn("")
    assert not version.learn(OLDEST)
    assert not version.is_beyond
    assert version.learn("999.0.0")
    assert version.is_beyond


def test_a_report_of_a_node_that_says_no_version_is_read_and_so_is_one_with_more_fields_than_are_known() -> None:
    report = NodeReport("a", True, 1, 1, (), version="9.9.9")
    assert unpack_node(pack(report)) == report
    fields = list(msgspec.structs.astuple(report))
    older, newer = fields[: fields.index("9.9.9")], [*fields, "a field of the future"]
    for reported, version in ((older, ""), (newer, "9.9.9")):
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(reported), type=NodeReport).version == version


@simulated
async def test_a_command_above_the_cluster_version_is_refused_before_staging() -> None:
    async with World() as world:
        leader = await world.leader()
        version = leader.environment.cluster_version = ClusterVersion()
        restore = Restore(0, b"k", 1, [])

        def prepared() -> asyncio.Future[Any]:
            answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
            merge = PrepareMerge(1, 1, 9, b"", 1, 1)
            leader.replica.stage_admin(merge, timeout_ms=1_000, reply=answer.set_result)
            return answer

        for answer, feature in ((await leader.mutate(restore), Feature.RESTORE), (await prepared(), Feature.MERGE)):
            assert isinstance(answer, Refused)
            assert (answer.code, answer.definite) == (Code.UNAVAILABLE, True)
            assert SINCE[feature] in answer.message
        assert isinstance(await leader.put(b"k", b"v"), Results)  # every version supports Put
        version.learn(SINCE[Feature.RESTORE])
        assert isinstance(await leader.mutate(restore), Results)


def test_the_manual_has_the_table() -> None:
    page = (Path(__file__).parents[2] / "docs" / "upgrades.md").read_text()
    rows = re.findall(r"^\| ([^|]+) \| (\d+\.\d+\.\d+) \|$", page, re.MULTILINE)
    assert rows == [(feature.value, version) for feature, version in SINCE.items()]


async def test_an_older_leader_is_asked_only_what_it_understands() -> None:
    """Version 0.1 rejects unknown arguments, so its driver would otherwise get no reports from newer nodes."""
    asked: list[dict[str, Any]] = []

    async def at_leader(shard, call):
        asked.append(call.arguments)
        return call.decode_reply({"full": True})  # the reply of version 0.1

    version = ClusterVersion()
    environment = SimpleNamespace(cluster_version=version, metrics=SimpleNamespace(add_gauge=lambda *_: None))
    known = SimpleNamespace(count=lambda: 1, learn=lambda names, certain: None)
    host: Any = SimpleNamespace(environment=environment, core=SimpleNamespace(replicas={}))
    node: Any = SimpleNamespace(known_keyspaces=known, at_leader=at_leader)
    admin = PlacementAdmin(host, node, None)
    answer = await admin.send_report("packed")
    assert (answer.full, answer.gone, answer.version) == (True, (), "")
    version.learn(__version__)
    await admin.send_report("packed")
    assert asked == [{"report": "packed"}, {"report": "packed", "keyspaces": 1}]
