"""How long work reaches its operator: messages go to a logger, and progress to an object that the caller supplies."""

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol

logger = logging.getLogger("kvstore.operator")


def note(text: str) -> None:
    logger.info("%s", text)


def warn(text: str) -> None:
    """Tell of an effect or a risk that the result does not show."""
    logger.warning("%s", text)


class Progress(Protocol):
    def advance(self, *, keys: int, position: int) -> None:
        """Count `keys` more keys as done, up to byte offset `position`."""

    def relabel(self, what: str) -> None: ...


class ShowProgress(Protocol):
    def __call__(self, what: str, *, total_bytes: int | None) -> AbstractContextManager[Progress]: ...


def counting(progress: Progress) -> Callable[[int, int], None]:
    position = 0

    def advance(records: int, size: int) -> None:
        nonlocal position
        position += size
        progress.advance(keys=records, position=position)

    return advance
