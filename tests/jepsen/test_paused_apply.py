"""The guarantees hold when every entry waits for the scheduler, as a large one does on a busy node."""

import asyncio

import pytest

from jepsen.bugs.bug import Store
from kvstore.server.replica.proposals import Proposals
from kvstore.server.resources.long_work import Calls, LongWork

WORLDS = [
    Store("register", ("transfer", "partition-leader", "restart"), {"read_mode": "index"}),
    Store("txn-append", ("split", "merge", "restart")),
    Store("lease", ("split", "transfer")),
]


def pause_every_entry(patch):
    """Virtual time does not pass during a step, so each slice is followed by a wait in which messages can arrive."""
    patch.setattr("kvstore.server.replica.apply.LARGE_ENTRY_BYTES", -1)
    patch.setattr("kvstore.server.replica.loading.FEW_KEYS", 0)
    patch.setattr("kvstore.storage.state.store.PRELOAD_STEP_BYTES", 1)
    patch.setattr("kvstore.server.resources.long_work.SLICE_SECONDS_MAX", -1)
    patch.setattr(Calls, "is_free", False)
    patch.setattr(LongWork, "_gap", lambda self, _: asyncio.get_running_loop().call_later(0.004, self._round))


@pytest.mark.slow
@pytest.mark.parametrize("world", WORLDS, ids=lambda world: world.workload)
def test_seeds_pass(world, monkeypatch):
    pause_every_entry(monkeypatch)
    known, keys_between = [], Proposals.keys_between

    def recording(*arguments, term):
        known.append(keys_between(*arguments, term=term))
        return known[-1]

    monkeypatch.setattr(Proposals, "keys_between", recording)
    assert [world.run(seed).why for seed in (1, 2, 3)] == ["", "", ""]
    assert any(known), "some gets met an entry that was committed but not applied"
