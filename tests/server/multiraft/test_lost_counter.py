"""An increment meets damage in a shard's only copy."""

import pytest

from kvstore.operations import Add, Put, Txn
from tests.server.multiraft.only_copy import LOST, only_copy
from tests.server.replica.locks import commit, lock
from tests.server.replica.world import simulated

pytestmark = pytest.mark.medium


@simulated
async def test_a_counter_that_is_lost_after_its_prepare_gets_no_invented_value():
    async with only_copy() as copy:
        await copy.write(Put(0, b"k", b"41"))
        await copy.flush()
        await lock(copy.node, 1, Add(0, b"k", 1), Put(0, b"other", b"v"))
        copy.damage(b"k")
        await commit(copy.node, 1)
        assert (await copy.get(b"k"), (await copy.get(b"other")).value) == (LOST, b"v")
        assert await copy.write(Txn(0, [], [Add(0, b"k", 1)])) == [LOST]
        await copy.write(Put(0, b"k", b"7"), Txn(0, [], [Add(0, b"k", 1)]))
        assert (await copy.get(b"k")).value == b"8"
