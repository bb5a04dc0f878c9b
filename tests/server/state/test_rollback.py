"""An entry interrupted by a storage error (a corrupt record) has no effect.

Before each entry of a random log, fails each store read in turn and compares the state byte for byte.
"""

import pytest

from kvstore.base.errors import DamagedRecord
from tests.server.state.machine import Machine, descriptor
from tests.server.state.random_log import LIMITS, random_log
from tests.server.state.stores import FailingStore


@pytest.mark.parametrize("seed", range(3))
def test_an_entry_is_applied_as_a_whole_or_not_at_all(seed: int) -> None:
    store = FailingStore()
    machine = Machine(LIMITS, store=store, shard=descriptor(b"k05", b"k55"))
    failures = 0
    for data in random_log(seed, 40):
        before = machine.dump()
        index = machine.state.applied_index
        reads = 0
        while True:
            store.reads_left = reads
            try:
                machine.entry_of(data)
            except DamagedRecord:
                failures += 1
                reads += 1
                assert machine.state.applied_index == index
                assert machine.dump() == before
                continue
            break
        store.reads_left = -1
    assert failures > 100
    sound = Machine(LIMITS, shard=descriptor(b"k05", b"k55"))
    for data in random_log(seed, 40):
        sound.entry_of(data)
    assert machine.dump() == sound.dump(), "what was undone left no trace in what followed"
