"""A stream's input is dispatched in slices and in order, and renewals do not wait behind it."""

import asyncio
import itertools
import random

import msgspec
import pytest

from kvstore import operations as ops
from kvstore.base.errors import Code
from kvstore.base.limits import SLICE_SECONDS
from kvstore.operations.leases import RenewLease
from kvstore.operations.two_phase import Forget
from kvstore.server.api.stream import backlog
from kvstore.server.api.stream.session import StreamSession
from kvstore.server.api.stream.socket import STREAMS
from kvstore.server.resources.long_work import LongWork
from kvstore.wire.stream import Gets, Mutate, Ping, encode
from tests.server.api.stream_frames import Wire, always, many, put
from tests.server.api.stream_sockets import receive, stream
from tests.server.replica.rounds import Rounds


def frame_of(number, operations):
    return Mutate(number, 2, 1, 1_000, b"", 0, 0, msgspec.Raw(operations))


def renewals(number, count=1, *others):
    return frame_of(number, ops.encode([*[RenewLease(0, 7)] * count, *others]))


def test_only_frames_made_of_renewals_go_first():
    wire, order = Wire(), []
    wire.router.service.mutate = lambda frame, reply: order.append(frame.id)
    wire.session.receive(encode([many(1), many(2), renewals(3, 20), renewals(4, 1, ops.Delete(0, b"k"))]), always)
    wire.send(many(5))
    wire.send(put(6), renewals(7))
    assert order == [1, 3, 7]
    wire.session.process_backlog()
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
        urgent, others = backlog.separate_urgent([frame_of(1, bytes(data))], peer=False)
        assert len(urgent + others) == 1


@pytest.mark.parametrize("per_message", [1, 400])
async def test_one_iteration_dispatches_a_bounded_part_of_all_streams(start, monkeypatch, per_message):
    api, rounds, seen = await start(), Rounds(), []
    scheduler, on_control = api.runner.app[STREAMS]._input.scheduler, StreamSession._on_control
    monkeypatch.setattr(scheduler, "perf", lambda: len(seen) * SLICE_SECONDS / 10)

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


def test_a_finishing_step_passes_forwarded_bulk_frames():
    wire, order = Wire(), []
    wire.session.peer = True
    wire.router.service.mutate = lambda frame, reply: order.append(frame.id)
    wire.session.receive(encode([many(1), many(2)]), always, busy=True)
    forget = frame_of(4, bytes([0x91, 0x91, Forget.__struct_config__.tag]))
    wire.session.receive(encode([many(3), forget]), always, busy=True)
    assert order == [1, 4]


def test_frames_that_wait_too_long_are_refused_without_effect_but_renewals_never():
    wire, now, dispatched = Wire(), [0.0], []
    wire.session._now = lambda: now[0]
    wire.router.service.mutate = lambda frame, reply: dispatched.append((frame.id, frame.timeout_ms))
    keyspace = max(wire.router.routes()[1].values())

    def bulk(number, timeout_ms, keyspace=keyspace):
        return msgspec.structs.replace(many(number), timeout_ms=timeout_ms, keyspace=keyspace)

    wire.session.receive(encode([bulk(1, 1_000), bulk(2, 5_000), bulk(3, 1_000, 999)]), busy=True)
    now[0] = 0.5
    wire.session.process_backlog(overdue=True)
    assert not wire.replies()
    wire.session.process_backlog()
    assert dispatched == [(2, 4_500)]
    late = [bulk(4, 60_000), Gets(5, keyspace, [b"k"]), *[renewals(6)] * (backlog.RENEWAL_FRAMES_MAX + 1)]
    wire.session.receive(encode(late), busy=True)
    now[0] = 2.0
    wire.session.process_backlog(overdue=True)
    assert [(one.id, one.code, one.definite) for one in wire.replies()] == [
        (number, Code.OVERLOADED, True) for number in (1, 3, 4, 5)
    ]
    assert [number for number, _ in dispatched[1:]] == [6] * (backlog.RENEWAL_FRAMES_MAX + 1)
    assert list(wire.metrics.keyspace_shed) == [keyspace]


async def test_short_steps_share_a_slice_and_keyspaces_alternate():
    work, rounds, seen = LongWork(float).input, Rounds(), []
    for keyspace in (7, 7, 7, 8):
        work.call(keyspace, lambda keyspace=keyspace: seen.append((keyspace, rounds.number)))
    for _ in range(5):
        await asyncio.sleep(0)
    rounds.stop()
    assert seen == [(keyspace, seen[0][1]) for keyspace in (7, 8, 7, 7)]
