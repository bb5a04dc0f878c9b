"""Admission control, tested with scripted load on a queue with a known service rate and a simulated clock.

The admission window is the only limit in front of the queue.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from kvstore.server.replica.admission import DELAY_MS, WINDOW_FIRST, WINDOW_MAX, WINDOW_MIN, Admission

STAGGER_MS = 5


@dataclass
class Bench:
    """A FIFO queue that serves `rate` operations per second, in one batch per iteration."""

    rate: float
    admission: Admission = field(default_factory=Admission)
    now_ms: int = 1_000
    queue: deque[list[int]] = field(default_factory=deque)  # [operations, arrival]
    waiting: int = 0
    credit: float = 0.0
    done: int = 0
    refused: int = 0
    waits: list[int] = field(default_factory=list)

    def turn(self, arrivals: int, frame: int = 16) -> None:
        self.now_ms += STAGGER_MS
        for _ in range(arrivals // frame):
            if self.admission.admits(self.waiting):
                self.queue.append([frame, self.now_ms])
                self.waiting += frame
            else:
                self.refused += frame
        self.credit = min(self.credit + self.rate * STAGGER_MS / 1_000, self.waiting)
        served, first = 0, self.queue[0][1] if self.queue else 0
        while self.queue and self.queue[0][0] <= self.credit:
            operations, arrival = self.queue.popleft()
            self.credit -= operations
            served += operations
            self.waits.append(self.now_ms - arrival)
        if served:
            self.waiting -= served
            self.done += served
            self.admission.on_done(served, waited_ms=self.now_ms - first, now_ms=self.now_ms)

    def run(self, seconds: float, offered: Callable[[int], float]) -> None:
        """Run for `seconds`. `offered` maps the elapsed ms to the offered operations per second."""
        self.done = self.refused = 0
        self.waits.clear()
        rest = 0.0
        for at in range(0, int(seconds * 1_000), STAGGER_MS):
            rest += offered(at) * STAGGER_MS / 1_000
            arrivals = int(rest) // 16 * 16
            rest -= arrivals
            self.turn(arrivals)


def test_ten_times_the_load_costs_no_goodput_and_little_time() -> None:
    for rate in (10_000, 50_000, 200_000):
        bench = Bench(rate)
        bench.run(5, lambda at, rate=rate: 10 * rate)  # type: ignore[misc]
        bench.run(5, lambda at, rate=rate: 10 * rate)  # type: ignore[misc]
        assert bench.done >= 0.95 * rate * 5
        assert bench.refused >= 8.5 * rate * 5
        assert sorted(bench.waits)[len(bench.waits) * 99 // 100] <= 2 * DELAY_MS


def test_a_request_that_can_be_served_is_not_refused() -> None:
    for share in (0.5, 0.9):
        bench = Bench(20_000)
        bench.run(10, lambda at, share=share: share * 20_000)  # type: ignore[misc]
        assert not bench.refused
        assert bench.admission.window == WINDOW_FIRST


def test_a_slow_store_still_lets_a_thousand_callers_wait() -> None:
    bench = Bench(500)
    bench.run(20, lambda at: 5_000)
    assert bench.admission.window == WINDOW_MIN
    bench.run(5, lambda at: 5_000)
    assert bench.done >= 0.95 * 500 * 5
    assert WINDOW_MIN - 16 <= bench.waiting <= WINDOW_MIN + 16


def test_a_pause_and_the_burst_after_it_cause_no_refusal() -> None:
    """The disk stalls for 2 s under a sustainable load, and the backlog then drains."""
    bench = Bench(20_000)
    bench.run(2, lambda at: 5_000)
    bench.rate = 0
    bench.run(2, lambda at: 5_000)
    bench.rate = 20_000
    bench.run(5, lambda at: 5_000)
    assert not bench.refused
    assert bench.admission.window >= 20_000 * DELAY_MS // 1_000


def test_the_window_follows_a_store_that_becomes_faster() -> None:
    bench = Bench(2_000)
    bench.run(5, lambda at: 100_000)
    assert bench.admission.window <= 1_100
    bench.rate = 100_000
    bench.run(10, lambda at: 400_000)
    bench.run(5, lambda at: 400_000)
    assert bench.done >= 0.95 * 100_000 * 5
    assert 0.4 * DELAY_MS <= sorted(bench.waits)[len(bench.waits) // 2] <= 2 * DELAY_MS
    assert bench.admission.window < WINDOW_MAX


def test_idle_time_does_not_change_the_window() -> None:
    admission = Admission()
    admission.on_done(1, waited_ms=5_000, now_ms=10_000)
    admission.on_done(1, waited_ms=5_000, now_ms=70_000)
    admission.on_done(1, waited_ms=5_000, now_ms=140_000)
    assert admission.window == WINDOW_FIRST
