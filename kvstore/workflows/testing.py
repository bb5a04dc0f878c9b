"""Gives a step its `current()` when it is called without a worker, as in a unit test."""

import functools
import inspect
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from kvstore.workflows.context import CURRENT, AttemptState, RunContext
from kvstore.workflows.engine.step_clients import PLAIN
from kvstore.workflows.values import hints, payload
from kvstore.workflows.values.hints import Converter


class _Unchanged:
    """Stands for the worker's codec, without which a step could report no secret."""

    def encode(self, data: bytes) -> bytes:
        return data

    decode = encode


class StepRecord(AttemptState):
    """What the steps inside a `step_context` block have reported."""

    def __init__(self, details: Any, *, cancelled: bool, payloads: payload.Payloads = payload.PLAIN) -> None:
        super().__init__(details, cancelled=cancelled)
        self._payloads = payloads
        self.heartbeats: list[Any] = []
        self.published: dict[str, Any] = {}
        self.emitted: dict[str, list[Any]] = {}

    def cancel(self) -> None:
        """Make `current().cancelled` true. Any thread may call this."""
        self._cancelled = True

    def beat(self, details: Any) -> None:
        # As with a worker, the details must be storable, and later changes to them are not seen.
        self.heartbeats.append(self._payloads.decode(self._payloads.encode(details, "the heartbeat's details")))


@contextmanager
def step_context(
    *,
    run_id: str = "test",
    workflow: str = "test",
    keyspace: str | None = None,
    step: str = "test",
    attempt: int = 1,
    idempotency_key: str | None = None,
    kv: Any = None,
    heartbeat_details: Any = None,
    cancelled: bool = False,
    converter: Converter | None = None,
) -> Iterator[StepRecord]:
    """Set `current()` for the steps that the block calls. The default `idempotency_key` is random.

    `keyspace` defaults to that of `kv`.
    """
    if type(attempt) is not int or attempt < 1:
        raise ValueError(f"attempt must be an integer of at least 1, not {attempt!r:.60}")
    payloads = payload.Payloads.of(converter, _Unchanged())
    record = StepRecord(heartbeat_details, cancelled=cancelled, payloads=payloads)

    def client() -> Any:
        if kv is None:
            raise RuntimeError("no worker runs this step: call it inside `with step_context(kv=...)`")
        return kv

    def publish(name: str, value: bytes) -> None:
        record.published[name] = payloads.decode(value)

    def emit(name: str, value: bytes) -> None:
        record.emitted.setdefault(name, []).append(payloads.decode(value))

    key = uuid.uuid4().hex if idempotency_key is None else idempotency_key
    token = CURRENT.set(
        RunContext(
            run_id,
            workflow,
            key,
            attempt,
            keyspace=keyspace or getattr(kv, "keyspace", "default"),
            step=step,
            _kv=client,
            payloads=payloads,
            publisher=publish,
            emitter=emit,
            progress=record,
        )
    )
    try:
        yield record
    finally:
        CURRENT.reset(token)


def with_context(function: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Wrap a step's function, so that a call outside any run gets a default context."""

    def context() -> AbstractContextManager[object]:
        return nullcontext() if CURRENT.get() else step_context(step=name)

    async def finish(result: Awaitable[Any]) -> Any:
        with context():
            return await result

    async def asynchronous(*args: Any, **kwargs: Any) -> Any:
        with context():
            return await function(*args, **kwargs)

    def plain(*args: Any, **kwargs: Any) -> Any:
        token = PLAIN.set(True)
        try:
            with context():
                result = function(*args, **kwargs)
        finally:
            PLAIN.reset(token)
        # A plain decorator may wrap an async function.
        return finish(result) if inspect.iscoroutine(result) and not CURRENT.get() else result

    wrapper: Any = functools.wraps(function)(asynchronous if inspect.iscoroutinefunction(function) else plain)
    wrapper.__signature__ = hints.signature(function, follow_wrapped=False)
    return wrapper  # type: ignore[no-any-return]
