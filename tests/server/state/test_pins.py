"""The limit on pins, and their lifetime across leader changes."""

import itertools

import pytest

from kvstore.base.errors import Code
from kvstore.operations import GetAt, Put
from kvstore.operations.snapshots import ChangePin, PinCut, PinHistory
from kvstore.server.state.maintenance import RULES_0_5, Activate, Compact
from kvstore.server.state.pins import PIN_LOST, PINS_MAX, SHARE_USED, TOO_MANY_PINS, new_id
from kvstore.server.state.shard import ShardState
from tests.server.state.histories import OFF, Keyspace, pin


def change_leader(space, outage_ms):
    (shard,) = space.shards
    shard.apply_empty(shard.applied_index + 1, 1)
    space.shards = [ShardState.load(shard.group, shard.image(), {}, space.store)]
    space.stamp += outage_ms


def test_a_flood_is_refused_and_open_snapshots_continue():
    space = Keyspace(OFF).activate()
    (shard,) = space.shards
    space.do(shard, Put(0, b"a", b"old"))
    results = [pin(space, number=number)[0][1] for number in range(PINS_MAX + 2)]
    assert (results, TOO_MANY_PINS.code) == ([1] * PINS_MAX + [TOO_MANY_PINS] * 2, Code.OVERLOADED)
    space.do(shard, Put(0, b"a", b"new"))
    assert pin(space, create=False, number=0) == [(b"", 2)]
    assert space.read(GetAt(0, b"a", 1)).value == b"old"
    pin(space, 0, create=False, number=1)
    assert pin(space, number=PINS_MAX) == [(b"", 2)]


NUMBERS = itertools.count()


def shared_space():
    space = Keyspace(OFF)
    space.maintain(space.shards[0], Activate(OFF, RULES_0_5))
    return space


def flood(space, caller, connection=None, kind=ChangePin):
    """Take pins until one is refused, by default each on a new connection. Return their ids and the refusal."""
    ids = []
    while True:
        number = next(NUMBERS)
        one = new_id(caller, connection or str(number), number.to_bytes(16, "little"))
        (result,) = space.do(space.shards[0], kind(0, b"", b"", 60_000, one, True))
        if not isinstance(result, int):
            return ids, result
        ids.append(one)


@pytest.mark.parametrize("kind", [ChangePin, PinHistory])
def test_a_connection_and_a_caller_leave_pins_for_others(kind):
    space = shared_space()
    ids, refused = flood(space, "a", "only", kind)
    assert (len(ids), refused) == (180, SHARE_USED)
    ids, refused = flood(space, "a", kind=kind)
    assert (len(ids), refused) == (225 - 180, SHARE_USED)
    assert flood(space, "b")[0]
    assert flood(space, "a", "only", PinCut)[0]


def test_a_flood_of_cuts_leaves_pins_for_others():
    space = shared_space()
    assert flood(space, "a")[0]
    assert flood(space, "a", kind=PinCut)[1] == SHARE_USED
    assert flood(space, "b", kind=PinCut)[0]


def test_many_callers_leave_pins_for_cuts():
    space = shared_space()
    assert [flood(space, caller)[1] for caller in "abcde"][-1] == TOO_MANY_PINS
    assert len(flood(space, "a", kind=PinCut)[0]) == 15


def test_a_caller_at_its_share_can_renew_repeat_and_replace_a_pin():
    space = shared_space()
    (first, *_), _ = flood(space, "a", "only")
    for ttl_ms, create in ((60_000, False), (60_000, True), (0, False)):
        assert space.do(space.shards[0], ChangePin(0, b"", b"", ttl_ms, first, create)) == [0]
    assert len(flood(space, "a", "only")[0]) == 1


@pytest.mark.parametrize("activated", [False, True])
@pytest.mark.parametrize("split", [False, True])
def test_a_pin_survives_an_outage_longer_than_its_ttl(activated, split):
    space = Keyspace(OFF).activate() if activated else Keyspace(OFF)
    pin(space, 10_000)
    change_leader(space, 60_000)
    if split:
        space.split(b"c")
    for shard in space.shards:
        space.maintain(shard, Compact())
    assert {result for _, result in pin(space, create=False)} == {0 if activated else PIN_LOST}


def test_an_abandoned_pin_ends_under_repeated_leader_changes():
    space = Keyspace(OFF).activate()
    pin(space, 10_000)
    alive = []
    for _ in range(5):
        change_leader(space, 1_000)
        space.do(space.shards[0], Put(0, b"a", b""))
        space.stamp += 3_000
        space.maintain(space.shards[0], Compact())
        alive.append(len(space.shards[0].history.pins))
    assert alive == [1, 1, 1, 0, 0]
