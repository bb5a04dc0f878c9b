"""A shard's rules start at one entry, and follow it through splits, merges and restarts."""

import pytest

from kvstore.base.errors import DamagedRecord
from kvstore.server.state.command import DecodedWrite, Maintain
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_0_4, Activate, Configure
from kvstore.server.state.shard import ShardState
from tests.server.state.histories import AMPLE, Keyspace
from tests.server.state.machine import Machine, write


@pytest.mark.parametrize("activated", [0, 1])
def test_rules_survive_merges_splits_newer_settings_and_reloading(activated):
    space = Keyspace()
    space.split(b"c")
    space.maintain(space.shards[activated], Activate(Settings(0, 1, 1), RULES_0_4))
    assert (space.shards[activated].settings, space.shards[1 - activated].rules) == (AMPLE, 0)
    space.merge(0)
    space.maintain(space.shards[0], Configure(Settings(2, 5, 5)))
    space.split(b"b")
    assert [ShardState.load(one.group, one.image(), {}, space.store).rules for one in space.shards] == [RULES_0_4] * 2


def test_an_entry_that_fails_does_not_activate():
    machine = Machine()
    before = machine.state.image()
    damaged = Maintain(1, b"", 0, 0, write(0).operations)
    with pytest.raises(DamagedRecord):
        machine.state.apply_entry(
            6, 1, 0, [DecodedWrite(Maintain.of(1, [Activate(AMPLE, RULES_0_4)]), []), DecodedWrite(damaged, [])]
        )
    assert machine.state.image() == before
