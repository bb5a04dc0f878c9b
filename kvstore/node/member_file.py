"""The MEMBER file: who this node is and where its peers are, readable when the stores are not.

Layout: the SHA-256 of the rest, then a `Membership` as JSON. The identity in the log is the authority; this file
repeats it.

Invariant: the intent to replace the former member is durable before any file moves, and stays in place while they do.
           A directory that was set aside is therefore never taken for an empty one.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import msgspec

from kvstore.base.clock import Clock
from kvstore.base.errors import DamagedRecord
from kvstore.meta.replacement import Membership
from kvstore.storage import lost_copies
from kvstore.storage.directory import MEMBER, lock_directory
from kvstore.storage.small_files import replace_file


class MemberFile:
    """Implements `components.MemberStore`."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        self._directory = directory
        self._clock = clock

    def load(self) -> Membership | None:
        path = self._directory / MEMBER
        if not os.path.lexists(path):
            return None
        with contextlib.suppress(OSError, msgspec.DecodeError):
            checksum, _, body = path.read_bytes().partition(b"\n")
            if checksum == _checksum(body):
                return msgspec.json.decode(body, type=Membership)
        raise DamagedRecord(f"{path} is damaged or unreadable")

    def save(self, membership: Membership) -> None:
        body = msgspec.json.encode(membership) + b"\n"
        replace_file(self._directory / MEMBER, _checksum(body) + b"\n" + body)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        descriptor = lock_directory(self._directory)
        try:
            yield
        finally:
            os.close(descriptor)

    def set_aside(self, membership: Membership) -> object:
        assert membership.replaces is not None
        lost_copies.begin_move(self._directory, membership.replaces.reason)
        self.save(membership)
        return lost_copies.finish_move(self._directory, membership.cluster, self._now_seconds())

    def finish_set_aside(self) -> None:
        if not lost_copies.is_moving(self._directory):
            return
        with self.locked():
            membership = self.load()
            if membership is not None and membership.replaces is not None and lost_copies.is_moving(self._directory):
                lost_copies.finish_move(self._directory, membership.cluster, self._now_seconds())

    def copies(self, cluster: str) -> list[Path]:
        return lost_copies.copies(self._directory, cluster)

    def expendable(self, cluster: str) -> list[Path]:
        return lost_copies.expendable(self._directory, cluster, self._now_seconds())

    def is_crowded(self) -> bool:
        return lost_copies.is_crowded(self._directory)

    async def delete(self, copy: Path) -> None:
        await asyncio.to_thread(shutil.rmtree, copy)

    def _now_seconds(self) -> float:
        return self._clock.wall_ms() / 1_000


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(body).hexdigest().encode()
