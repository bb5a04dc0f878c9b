"""The state machine's interface to records by full key, implemented by `storage.protocol.StateStore`.

Invariant: a change is visible to the next call.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from kvstore.storage.protocol import Held, Record


class ShardData(Protocol):
    """See StateStore for what each method promises."""

    def get(self, key: bytes) -> Record | None: ...
    def get_many(self, keys: Sequence[bytes]) -> list[Record | None]: ...
    def put(self, key: bytes, record: Record) -> Held: ...
    def put_blind(self, key: bytes, value: bytes, revision: int) -> Held: ...
    def delete(self, key: bytes) -> Held: ...
    def undo(self, key: bytes, held: Held) -> None: ...
    def scan(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bool]: ...
    def page(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bytes | None]: ...
