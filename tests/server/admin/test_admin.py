"""Admin requests to a shard's leader from a node that does not lead the shard."""

import asyncio
import random
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import Unavailable
from kvstore.server.admin.node_admin import NodeAdmin
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.calls import META_TIMEOUT_MS


@pytest.mark.parametrize("seconds", [0.5, 3.0, 60.0])
def test_a_leader_that_cannot_be_reached_is_asked_within_the_time_that_is_left(seconds: float) -> None:
    @simulated
    async def body() -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        asked: list[float] = []

        async def ask(address, call, *, seconds):
            asked.append(loop.time() + seconds)
            raise Unavailable("nobody listens")

        node: Any = SimpleNamespace(
            _multiraft=SimpleNamespace(leads=lambda shard: False),
            leader_address=lambda shard: "n1:1",
            _peers=SimpleNamespace(admin=ask),
            _environment=SimpleNamespace(rng=random.Random(1)),
        )
        node._ask_leader = partial(NodeAdmin._ask_leader, node)
        with pytest.raises(Unavailable, match="nobody listens"):
            await NodeAdmin.at_leader(node, 2, calls.take_in(shard=2, commit=""), seconds=seconds)
        assert len(asked) > 3
        assert asked == pytest.approx([began + seconds] * len(asked))
        assert loop.time() - began < min(seconds, META_TIMEOUT_MS / 1_000) + 0.2

    body()


@pytest.mark.parametrize(
    ("call", "expected"), [(calls.keep_in_place(shard=2), ["old:1"]), (calls.settings(), ["old:1", "new:1"])]
)
@simulated
async def test_only_a_call_without_an_effect_leaves_a_frozen_leader_for_its_successor(call, expected) -> None:
    route, asked = SimpleNamespace(address="old:1"), []

    async def ask(address, call, *, seconds):
        asked.append(address)
        await asyncio.sleep(4 if address == "old:1" else 0)

    node: Any = SimpleNamespace(
        _multiraft=SimpleNamespace(leads=lambda shard: False),
        leader_address=lambda shard: route.address,
        _router=SimpleNamespace(route_of=lambda shard: route),
        _peers=SimpleNamespace(admin=ask),
        _environment=SimpleNamespace(rng=random.Random(1)),
    )
    node._ask_leader = partial(NodeAdmin._ask_leader, node)
    asyncio.get_running_loop().call_later(1, setattr, route, "address", "new:1")
    await NodeAdmin.at_leader(node, 1, call)
    assert asked == expected
