"""A stream's input is dispatched in slices and in order, and renewals do not wait behind it."""

import asyncio
import itertools
import random

import msgspec
import pytest

from kvstore import operations as ops
from kvstore.api.stream import backlog
from kvstore.api.stream.session import StreamSession
from kvstore.api.stream.socket import STREAMS
from kvstore.base.limits import SLICE_SECONDS
from kvstore.operations.leases import RenewLease
from kvstore.wire.stream import Mutate, Ping, encode
from tests.api.test_stream_session import Wire, always, many, put
from tests.api.test_stream_socket import receive, stream
from tests.replica.test_long_work import Rounds


def frame_of(number, operations):
    return Mutate(number, 2, 1, 1_000, b"", 0, 0, msgspec.Raw(operations))


def renewals(number, count=1, *others):
    return frame_of(number, ops.encode([*[RenewLease(0, 7)] * count, *others]))


def test_only_frames_made_of_renewals_go_first():
    wire, order = Wire(), []
    wire.router.mutate = lambda frame, reply: order.append(frame.id)
    wire.session.receive(encode([many(1), many(2), renewals(3, 20), renewals(4, 1, ops.Delete(0, b"k"))]), always)
    wire.send(many(5))
    wire.send(put(6), renewals(7))
    assert order == [1, 3, 7]
    wire.session.go_on()
    assert order == [1, 3, 7, 2, 4, 5, 6]


@pytest.mark.parametrize("frame", [Ping(1), many(1)], ids=["small", "large"])
def test_reading_ahead_is_bounded(frame):
    session, message, accepted = Wire().session, encode([frame]), 0
    session.receive(encode([many(1)]), busy=True)
    assert session.unanswered == 0
    while session.has_room:
        session.receive(message)
        accepted += 1
    assert 0 < accepted < min(backlog.MESSAGES_MAX, backlog.BYTES_MAX / len(message) + 1)


def test_damaged_renewals_never_raise():
    rng, valid = random.Random(1), bytes(renewals(1, 3).operations)
    for _ in range(2_000):
        data = bytearray(valid[: rng.randrange(1, 2 * len(valid))])
        data[rng.randrange(len(data))] = rng.randrange(256)
        urgent, others = backlog.separate_renewals([frame_of(1, bytes(data))])
        assert len(urgent + others) == 1


@pytest.mark.parametrize("per_message", [1, 400])
async def test_one_iteration_dispatches_a_bounded_part_of_all_streams(start, monkeypatch, per_message):
    api, rounds, seen = await start(), Rounds(), []
    pace, on_control = api.runner.app[STREAMS]._pace, StreamSession._on_control
    monkeypatch.setattr(pace, "_perf", lambda: len(seen) * SLICE_SECONDS / 10)

    def counted(session, frame):
        seen.append(rounds.number)
        on_control(session, frame)

    async def flood():
        async with stream(api) as socket:
            for first in range(0, 400, per_message):
                await socket.send_bytes(encode([Ping(number) for number in range(first, first + per_message)]))
            replies = []
            while len(replies) < 400:
                replies += await receive(socket)
            assert [reply.id for reply in replies] == list(range(400))

    monkeypatch.setattr(StreamSession, "_on_control", counted)
    await asyncio.gather(*[flood() for _ in range(4)])
    rounds.stop()
    assert max(len(list(same)) for _, same in itertools.groupby(seen)) < 100
