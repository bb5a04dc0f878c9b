"""Full garbage collections run often, unless they are slow."""

import asyncio
import gc
import weakref
from collections.abc import Callable

import pytest

from kvstore.server.metrics import Metrics
from kvstore.system import collector
from kvstore.system.collector import FULL_PART, FULL_SECONDS, Collector
from raft import Entry, Message, MessageType
from tests.server.replica.requests import write_request


class Knot:
    """An object that forms a reference cycle with itself."""

    def __init__(self) -> None:
        self.itself = self


def old_knot(on_end: Callable[[], None]) -> weakref.ref[Knot]:
    """Create cyclic garbage that has been promoted to the oldest generation."""
    knot = Knot()
    gc.collect(1)
    found = weakref.ref(knot, lambda _: on_end())
    assert gc.get_referrers(knot)
    del knot
    gc.collect(1)
    assert found() is not None
    return found


async def test_full_collections_come_by_themselves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collector, "FULL_SECONDS", 0.01)
    end = Collector(lambda seconds: None).begin()
    try:
        for _ in range(2):
            gone = asyncio.Event()
            garbage = old_knot(gone.set)
            async with asyncio.timeout(10):
                await gone.wait()
            assert garbage() is None
    finally:
        end()


async def test_slow_collections_are_scheduled_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    subject = Collector(lambda seconds: None)
    end = subject.begin()
    try:
        for took, pause in ((0.001, FULL_SECONDS), (1.0, 1.0 / FULL_PART)):
            monkeypatch.setattr(collector.time, "thread_time", iter([0.0, took]).__next__)
            assert subject._handle is not None
            subject._handle.cancel()
            subject._look()
            assert subject._handle.when() - asyncio.get_running_loop().time() == pytest.approx(pause, abs=1)
    finally:
        end()


async def test_pauses_are_measured_and_all_is_given_back() -> None:
    before = gc.get_threshold(), list(gc.callbacks)
    metrics = Metrics(node="n1", process=False)
    end = Collector(metrics.gc_seconds.observe).begin()
    assert gc.get_freeze_count() > 0
    assert gc.get_threshold()[2] == collector.NEVER
    gc.collect(0)
    assert metrics.gc_seconds.count == 1
    end()
    assert (gc.get_threshold(), list(gc.callbacks)) == before
    assert gc.get_freeze_count() == 0


@pytest.mark.parametrize(
    "held", [Entry(1, 1, data=b"x"), Message(MessageType.APPEND, to_id=1), write_request([])], ids=type
)
def test_numerous_objects_are_not_tracked(held: object) -> None:
    assert not gc.is_tracked(held)
