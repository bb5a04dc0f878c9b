"""Times a sampled request until its last answer."""

from collections.abc import Awaitable, Callable
from functools import partial

from kvstore.base.clock import Clock
from kvstore.server.quotas.latency import Sample
from kvstore.server.service.protocol import Resume
from kvstore.wire.stream import Refused, Results, Written


class Timer:
    __slots__ = ("_began", "_clock", "_sample")

    def __init__(self, sample: Sample, clock: Clock, waited_ms: int) -> None:
        self._sample = sample
        self._clock = clock
        self._began = clock.perf() - waited_ms / 1_000

    def before(self, reply: Callable[..., None]) -> Callable[..., None]:
        """Takes a ReplyTo, WrittenTo or Continue, and returns one of the same kind."""
        return partial(self._on_answer, reply)

    async def around[T](self, answer: Awaitable[T]) -> T:
        try:
            return await answer
        finally:
            self._stop()

    def _on_answer(self, reply: Callable[..., None], answer: Results | Written | Refused | Resume, *last: bool) -> None:
        if callable(answer):
            return reply(lambda timeout_ms: self.around(answer(timeout_ms)))
        if all(last):
            self._stop()
        return reply(answer, *last)

    def _stop(self) -> None:
        self._sample.record(self._clock.perf() - self._began)
