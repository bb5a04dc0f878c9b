"""The private parts of asyncio and Python that the engine needs, because no public interface offers them.

tests/workflows/test_asyncio_internals.py checks each of them.
"""

import asyncio
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

Block = asyncio.Timeout | asyncio.TaskGroup
"""An `async with` block that cancels the task inside it."""


def block_of(callback: object) -> Block | None:
    """The block that has scheduled this callback: a timeout for its expiry, or a group for the end of a child."""
    owner = getattr(callback, "__self__", None)
    return owner if isinstance(owner, Block) else None


def task_in(block: Block) -> object:
    private = cast(Any, block)
    return private._task if isinstance(block, asyncio.Timeout) else private._parent_task


def has_ended(block: Block) -> bool:
    """Whether the task has left the block's body. A group may still be waiting for its children."""
    private = cast(Any, block)
    return bool(
        private._state.name in ("EXPIRED", "EXITED") if isinstance(block, asyncio.Timeout) else private._exiting
    )


def ends_sleep(callback: object) -> bool:
    """Whether a timer belongs to `asyncio.sleep`, rather than to a time limit."""
    return callback is cast(Any, asyncio.futures)._set_result_unless_cancelled


def awaited_by(task: asyncio.Task[Any]) -> object:
    return cast(Any, task)._fut_waiter


def gathered_in(future: object) -> list[asyncio.Future[Any]]:
    """The futures for which this one waits, if it is that of `asyncio.gather`."""
    return cast(Any, future)._children if isinstance(future, cast(Any, asyncio.tasks)._GatheringFuture) else []


def is_gathering(callback: object) -> bool:
    """Whether `asyncio.gather` has added this callback to a future."""
    return getattr(callback, "__qualname__", "").startswith("gather.")


def keep_results(gathering: object, condition: Callable[[], bool]) -> None:
    """A cancelled `gather` raises even if every future gives a result. Let it return them if the condition holds."""
    if (private := cast(Any, gathering))._cancel_requested:
        private._cancel_requested = _Unless(condition)


@dataclass(frozen=True, slots=True)
class _Unless:
    condition: Callable[[], bool]

    def __bool__(self) -> bool:
        return not self.condition()


def intercept_unawaited(handle: Callable[[Any], bool]) -> None:
    """Pass `handle` each coroutine that was never awaited, whatever the filters are. Python warns unless it is True."""
    private = cast(Any, warnings)
    original = private._warn_unawaited_coroutine

    def report(work: Any) -> None:
        if handle(work):
            return
        if work.cr_origin is not None:  # in debug mode, the message says where it was created
            original(work)
        else:  # the original would attribute the warning to this function
            warnings.warn(f"coroutine '{work.__qualname__}' was never awaited", RuntimeWarning, 2, work)

    private._warn_unawaited_coroutine = report
