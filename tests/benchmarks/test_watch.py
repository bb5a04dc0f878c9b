"""The watch benchmark counts events exactly and pairs its rounds."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator

import pytest

from benchmarks.compare.etcd_wire import ACK, DATA, END_STREAM, HEADERS, PING, field, frame, grpc_message
from benchmarks.compare.wire import WireError
from benchmarks.compare.workloads import key_of, values
from benchmarks.parts import Report
from benchmarks.watch import delivery
from benchmarks.watch.etcd_client import CREATED, WatchDecoder

HEADER = field(1, b"\x18\x01\x20\x02")  # revision 1, term 2
EVENTS = [field(11, field(2, field(1, key_of(at)) + field(5, value))) for at, value in enumerate(values())]


def pieces(data: bytes, rng: random.Random) -> Iterator[bytes]:
    while data:
        size = rng.choice((1, 4, 30, 500))
        yield data[:size]
        data = data[size:]


def stream(rng: random.Random) -> bytes:
    messages = b"".join(grpc_message(HEADER + body) for body in (CREATED, EVENTS[0], CREATED, b"".join(EVENTS)))
    return frame(PING, 0, 0, bytes(8)) + b"".join(frame(DATA, 0, 1, piece) for piece in pieces(messages, rng))


def test_events_are_counted_across_frame_and_read_boundaries() -> None:
    rng = random.Random(1)
    for _ in range(50):
        decoder = WatchDecoder()
        counts, replies = zip(*map(decoder.feed, pieces(stream(rng), rng)), strict=True)
        assert (decoder.created, sum(counts)) == (2, len(EVENTS) + 1)
        assert b"".join(replies) == frame(PING, ACK, 0, bytes(8))


def test_corrupt_input_adds_no_events_and_raises_only_wire_errors() -> None:
    rng = random.Random(2)
    for _ in range(300):
        data = bytearray(stream(rng))
        data[rng.randrange(300)] = rng.randrange(256)
        with contextlib.suppress(WireError):
            assert WatchDecoder().feed(bytes(data))[0] <= len(EVENTS) + 1


@pytest.mark.parametrize(
    "data",
    [frame(DATA, 0, 1, grpc_message(HEADER + CREATED + b"\x20\x01")), frame(HEADERS, END_STREAM, 1, b"")],
    ids=["cancelled", "trailers"],
)
def test_a_watch_that_ends_is_an_error(data: bytes) -> None:
    with pytest.raises(WireError):
        WatchDecoder().feed(data)


async def test_missing_and_extra_events_fail_the_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "TIMEOUT_SECONDS", 0)
    arrivals = delivery.Arrivals()
    arrivals.expect(5)
    arrivals.add(3)
    with pytest.raises(RuntimeError, match="2 events did not arrive"):
        await arrivals.wait()
    with pytest.raises(RuntimeError, match="more events"):
        arrivals.add(3)


def test_the_ratio_pairs_samples_of_the_same_round() -> None:
    report = Report()
    for own, other in ((1.0, 2.0), (4.0, 1.0), (9.0, 3.0)):
        report.add("kvstore", {"rate": own})
        report.add("etcd", {"rate": other})
    report.add("kvstore", {"elections": 0})
    assert report.table().splitlines()[2:] == ["| rate | 4.00 | 2.00 | 3.00 |", "| elections | 0 | – | – |"]
