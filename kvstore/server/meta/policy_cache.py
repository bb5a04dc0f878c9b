"""This node's copy of the policy. It is kept on disk, so requests can be authorized without the meta group.

The file is stored twice. A node without a policy enforces no suspension or quota until it reaches the meta leader, and
one damaged file must not cause that.

Invariant: the version only rises, and a damaged file or another cluster's file is never used.
"""

import asyncio
import contextlib
import hashlib
import logging
import math
from collections.abc import Callable
from pathlib import Path

import msgspec

from kvstore.base.site import FOUNDED_AS_STANDBY, refusal
from kvstore.server.meta.policy import Policy
from kvstore.server.meta.site_door import Door
from kvstore.storage.held_path import require_in_place
from kvstore.storage.small_files import read_file, replace_file

logger = logging.getLogger(__name__)


class PolicyCache:
    def __init__(
        self, path: Path | None = None, cluster: str = "", *, repairs: bool = False, door: Door | None = None
    ) -> None:
        """Without a `path` the policy is kept in memory only. `repairs`: write a damaged file again at once."""
        self._path = path
        self._repairs = repairs
        self._is_saved = True
        self._writing: asyncio.Future[None] | None = None
        self.damaged: list[str] = []  # the name of the file that was damaged at startup, if the other was intact
        self.cluster = cluster
        self.door = door or Door()
        self.current = self._load()  # None until this node has received a policy
        self.behind = self.current is not None  # the meta leader has not confirmed it since startup or a failed poll
        self.confirmed_until_ms: float = math.inf  # on the boot clock; see admin/policy
        self.listeners: list[Callable[[], None]] = []  # called after each change

    def learn(self, policy: Policy, *, save: bool = True) -> None:
        """A serving node passes `save=False` and calls `save`: a disk that hangs must not stop its event loop."""
        if self.current is not None and policy.version <= self.current.version:
            return
        if self.current is not None and self.current.site == FOUNDED_AS_STANDBY and not policy.site.epoch:
            policy = msgspec.structs.replace(policy, site=FOUNDED_AS_STANDBY)
        self.current = policy
        self._is_saved = save or self._path is None
        if save:
            self._save(policy)
        for listener in self.listeners:
            listener()

    @property
    def serves(self) -> bool:
        """Whether the cluster is active and, if it is paired, this node is open."""
        site = None if self.current is None else self.current.site
        return site is None or (site.role == "active" and (not site.archive or self.door.is_open))

    def require_serving(self) -> None:
        """Raises NotActive."""
        if self.current is not None and not self.serves:
            raise refusal(self.current.site.role)

    async def save(self) -> None:
        """Return once the current policy is on disk, or has failed to get there."""
        while not (self._is_saved and (self._writing is None or self._writing.done())):
            if self._writing is None or self._writing.done():  # one at a time, or an older policy could land last
                assert self.current is not None
                self._is_saved = True
                self._writing = asyncio.get_running_loop().run_in_executor(None, self._save, self.current)
            await asyncio.shield(self._writing)

    def _checksum(self, data: bytes) -> bytes:
        return hashlib.sha256(self.cluster.encode() + data).digest()

    def _load(self) -> Policy | None:
        """Take the newer of the two files, and repair the other. Without the first, the second may be outdated."""
        if self._path is None:
            return None
        contents: dict[Path, bytes | None] = {}
        for path in _both(self._path):
            try:
                contents[path] = read_file(path)
            except OSError as error:
                logger.warning("ignoring %s: %s", path, error.strerror)
        if contents.get(self._path, b"") is None:
            return None
        found = {path: self._decode(path, data) for path, data in contents.items() if data is not None}
        policy = max((one for one in found.values() if one is not None), key=lambda one: one.version, default=None)
        self.damaged = [path.name for path, one in found.items() if one is None and policy]
        if policy is not None and self._repairs and any(found.get(path) != policy for path in contents):
            self._save(policy)
        return policy

    def _decode(self, path: Path, data: bytes) -> Policy | None:
        with contextlib.suppress(msgspec.DecodeError):
            if data[:32] == self._checksum(data[32:]):
                return msgspec.msgpack.decode(data[32:], type=Policy)
        logger.warning("ignoring %s: it is damaged or belongs to another cluster", path)
        return None

    def _save(self, policy: Policy) -> None:
        """Blocks for four fsyncs, because a restart must not bring back a revoked token."""
        if self._path is None or not policy.version:
            return
        data = msgspec.msgpack.encode(policy)
        try:
            for path in _both(self._path):
                replace_file(path, self._checksum(data) + data)
        except OSError as error:
            logger.warning("cannot cache the policy in %s: %s", self._path, error.strerror)
            for path in _both(self._path):
                with contextlib.suppress(OSError):
                    require_in_place(path.parent)
                    path.unlink()  # no policy is safer than an outdated one


def _both(path: Path) -> tuple[Path, Path]:
    """The copy is written first, so it is never the older one unless an earlier release has run since."""
    return path.with_suffix(".copy"), path
