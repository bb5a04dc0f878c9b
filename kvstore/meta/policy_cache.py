"""This node's copy of the policy. It is kept on disk, so requests can be authorized without the meta group.

Invariant: the version only rises, and a damaged file or another cluster's file counts as no policy.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
from collections.abc import Callable
from pathlib import Path

import msgspec

from kvstore.meta.policy import Policy
from kvstore.storage.syscalls import sync_file, sync_path
from kvstore.system.private_files import create_private

logger = logging.getLogger(__name__)


class PolicyCache:
    def __init__(self, path: Path | None = None, cluster: str = "") -> None:
        """Without a `path` the policy is kept in memory only."""
        self._path = path
        self.cluster = cluster
        self.current = self._load()  # None until this node has received a policy
        self.behind = self.current is not None  # the meta leader has not confirmed it since startup or a failed poll
        self.listeners: list[Callable[[], None]] = []  # called after each change

    def learn(self, policy: Policy) -> None:
        if self.current is not None and policy.version <= self.current.version:
            return
        self.current = policy
        self._save(policy)
        for listener in self.listeners:
            listener()

    def _checksum(self, data: bytes) -> bytes:
        return hashlib.sha256(self.cluster.encode() + data).digest()

    def _load(self) -> Policy | None:
        if self._path is None or not self._path.exists():
            return None
        with contextlib.suppress(OSError, msgspec.DecodeError):
            data = self._path.read_bytes()
            if data[:32] == self._checksum(data[32:]):
                return msgspec.msgpack.decode(data[32:], type=Policy)
        logger.warning("ignoring %s: it is damaged or belongs to another cluster", self._path)
        return None

    def _save(self, policy: Policy) -> None:
        """Blocks for two fsyncs. Policy changes are rare, and a restart must not bring back a revoked token."""
        if self._path is None or not policy.version:
            return
        data, temporary = msgspec.msgpack.encode(policy), self._path.with_suffix(".new")
        try:
            with create_private(temporary) as file:
                file.write(self._checksum(data) + data)
                file.flush()
                sync_file(file.fileno())
            temporary.replace(self._path)
            sync_path(self._path.parent)
        except OSError as error:
            logger.warning("cannot cache the policy in %s: %s", self._path, error.strerror)
            with contextlib.suppress(OSError):
                self._path.unlink()  # no policy is safer than an outdated one
