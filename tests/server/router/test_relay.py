"""What the relay answers when the hop to the leader fails, on virtual time."""

import asyncio
from functools import partial
from typing import Any
from unittest.mock import Mock

import msgspec

from jepsen.sim.loop import simulated
from kvstore.base.errors import Code, Timeout, Unavailable
from kvstore.base.limits import MIB, Limits
from kvstore.operations import Put, encode
from kvstore.operations.leases import RenewLease
from kvstore.server.replica.requests import answered
from kvstore.server.resources.memory import BUDGET_BYTES_MIN, Memory
from kvstore.server.router.forward import Forwarder
from kvstore.server.router.relay import ATTEMPT_MS_MAX, Relay
from kvstore.wire.stream import Mutate


class FailingForwarder(Forwarder):
    async def ask(self, address: str, frame: Any) -> Any:
        if address == "dead:1":
            raise Unavailable
        await asyncio.sleep(frame.timeout_ms / 1_000)
        raise Timeout


async def outcome(address: str, *, leader: str | None, size: int = 1) -> tuple[int, bool, int]:
    """The refusal's code, whether it is definite, and how many milliseconds it took."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    relay = Relay(
        Mock(get=lambda shard: Mock(address=leader)), FailingForwarder(), Limits(), Memory(BUDGET_BYTES_MIN).requests
    )
    frame = Mutate(7, 2, 1, 60_000, bytes(16), 1, 1, msgspec.Raw(bytes(size)), forward=True)
    answer = await answered(partial(relay.send, address, frame))
    assert answer.id == 7
    return answer.code, answer.definite, round((loop.time() - began) * 1_000)


@simulated
async def test_a_frame_that_was_not_sent_is_refused_definitely() -> None:
    assert await outcome("dead:1", leader="dead:1") == (Code.NOT_LEADER, True, 0)
    assert await outcome("paused:1", leader=None, size=Limits().request_bytes_max) == (Code.TOO_LARGE, True, 0)


@simulated
async def test_a_paused_leader_does_not_use_up_the_clients_deadline() -> None:
    assert await outcome("paused:1", leader="paused:1") == (Code.NOT_LEADER, False, ATTEMPT_MS_MAX)
    assert await outcome("paused:1", leader="elected:1") == (Code.NOT_LEADER, False, 50)


@simulated
async def test_a_relay_full_of_large_writes_still_takes_renewals() -> None:
    relay = Relay(Mock(get=lambda shard: None), FailingForwarder(), Limits(), Memory(BUDGET_BYTES_MIN).requests)
    put, renewal = (
        Mutate(7, 2, 1, 1_000, b"", 0, 0, msgspec.Raw(encode([operation])), forward=True)
        for operation in (Put(0, b"a", bytes(MIB)), RenewLease(0, 1))
    )
    answers = await asyncio.gather(*[answered(partial(relay.send, "paused:1", one)) for one in [*[put] * 100, renewal]])
    assert [answer.code for answer in answers[-2:]] == [Code.OVERLOADED, Code.NOT_LEADER]
