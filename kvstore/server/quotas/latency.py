"""Samples the latency of one keyspace's requests on this node. Timing every request would cost 2% of a get.

Invariant: a sample counts once for each request that it stands for, so counts, sums and quantiles are unbiased.
"""

from collections.abc import Iterator
from itertools import chain, cycle, repeat

from kvstore.server.metrics import KEYSPACE_LATENCY_BOUNDS, Histogram

TIMED_FIRST = 4  # requests of each round, so that a quiet keyspace is measured exactly
STRIDE = 13  # of the others, one in this many is timed; a prime, since applications repeat short sequences


class Sample:
    __slots__ = ("_histogram", "_weight")

    def __init__(self, histogram: Histogram, weight: int) -> None:
        self._histogram = histogram
        self._weight = weight

    def record(self, seconds: float) -> None:
        self._histogram.observe(seconds, self._weight)


class Latency:
    """`next(turns)` gives a Sample for each request that is to be timed, and otherwise None."""

    __slots__ = ("_admitted", "_rounds", "histogram", "turns")

    def __init__(self) -> None:
        self.histogram = Histogram(KEYSPACE_LATENCY_BOUNDS)
        self._rounds = self._admitted = 0
        self.turns = self._turns()

    def begin_round(self, admitted: int) -> None:
        """`admitted` counts the keyspace's operations. An idle keyspace still has its whole round."""
        if admitted != self._admitted:
            self._admitted = admitted
            self._rounds += 1
            self.turns = self._turns()

    def _turns(self) -> Iterator[Sample | None]:
        """The timed place moves with each round, so every request is equally likely to have it."""
        stride: list[Sample | None] = [None] * STRIDE
        stride[self._rounds % STRIDE] = Sample(self.histogram, STRIDE)
        return chain(repeat(Sample(self.histogram, 1), TIMED_FIRST), cycle(stride))
