"""The MEMBER file: who this node is and where its peers are, readable when the stores are not.

Layout: the SHA-256 of the rest, then a `Membership` as JSON. The identity in the log is the authority; this file
repeats it. `is_copy` is the presence of the file COPY instead, so that an operator can clear it.

Invariant: the intent to replace the former member is durable before any file moves, and stays in place while they do.
           A directory that was set aside is therefore never taken for an empty one.
"""

import asyncio
import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import msgspec

from kvstore.base.clock import Clock
from kvstore.base.errors import DamagedRecord, StartRefused
from kvstore.server.meta.replacement import Membership
from kvstore.storage import lost_copies
from kvstore.storage.directory import MEMBER, lock_directory
from kvstore.storage.small_files import read_file, replace_file
from kvstore.system.presence import is_absent

COPY = "COPY"
_COPY_TEXT = b"This directory was refused as a copy of a node. It does not start while this file exists.\n"


class MemberFile:
    """Implements `components.MemberStore`."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        self._directory = directory
        self._clock = clock
        self._is_locked = False

    def load(self) -> Membership | None:
        path, is_copy = self._directory / MEMBER, not is_absent(self._directory / COPY)
        data = read_file(path)
        if data is None and not is_copy:
            return None
        with contextlib.suppress(msgspec.DecodeError):
            checksum, _, body = (data or b"").partition(b"\n")
            if checksum == _checksum(body):
                return msgspec.structs.replace(msgspec.json.decode(body, type=Membership), is_copy=is_copy)
        if is_copy:
            raise StartRefused(
                f"{self._directory} was refused as a copy; if it is not one, delete {self._directory / COPY}"
            )
        raise DamagedRecord(f"{path} is damaged or unreadable")

    def save(self, membership: Membership) -> None:
        if membership.is_copy:
            replace_file(self._directory / COPY, _COPY_TEXT)
        body = msgspec.json.encode(msgspec.structs.replace(membership, is_copy=False)) + b"\n"
        replace_file(self._directory / MEMBER, _checksum(body) + b"\n" + body)

    async def update(self, membership: Membership) -> None:
        writing = asyncio.ensure_future(asyncio.to_thread(self.save, membership))
        try:
            await asyncio.shield(writing)
        finally:  # even if cancelled: a late write could undo `save_intent`
            await asyncio.wait([writing])

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        if self._is_locked:
            yield
            return
        descriptor = lock_directory(self._directory)
        self._is_locked = True
        try:
            yield
        finally:
            self._is_locked = False
            os.close(descriptor)

    def save_intent(self, membership: Membership) -> None:
        assert self._is_locked and membership.replaces is not None
        lost_copies.begin_move(self._directory, membership.replaces.reason)
        self.save(membership)

    def set_aside(self, why: str) -> object:
        with self.locked():
            membership = self.load()
            if not lost_copies.is_moving(self._directory):
                lost_copies.begin_move(self._directory, why)
            cluster = ""
            if membership is not None and membership.replaces:
                cluster = lost_copies.DIVERGED if membership.diverged else membership.cluster
            return lost_copies.finish_move(self._directory, cluster, self._now_seconds())

    def finish_set_aside(self) -> None:
        if not lost_copies.is_moving(self._directory):
            return
        with self.locked():
            membership = self.load()
            if membership is not None and membership.replaces is not None and lost_copies.is_moving(self._directory):
                self.set_aside(membership.replaces.reason)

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
