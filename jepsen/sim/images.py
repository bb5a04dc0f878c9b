"""Copies of a simulated data directory.

Invariant: an image shares nothing that can change with its disk, or with a disk that is filled from it.
"""

import copy
from dataclasses import dataclass

from jepsen.memory.environment import MemoryEnvironment
from jepsen.memory.journal import MemoryFiles
from jepsen.memory.stores import MemoryDisk
from kvstore.server.meta.replacement import Membership
from kvstore.storage.errors import FileDamaged


@dataclass(frozen=True, slots=True)
class Image:
    """What a power cut would leave at one instant, as in a disk snapshot."""

    log: MemoryEnvironment
    journal: MemoryFiles
    state: MemoryEnvironment
    suspect: FileDamaged | None
    membership: Membership | None

    @classmethod
    def of(cls, disk: MemoryDisk, membership: Membership | None) -> Image:
        return cls(_copy(disk.log_env), copy.deepcopy(disk.log_files), _copy(disk.state_env), disk.suspect, membership)

    def fill(self, disk: MemoryDisk) -> None:
        disk.log_env, disk.state_env = _copy(self.log), _copy(self.state)
        disk.log_files, disk.suspect = copy.deepcopy(self.journal), self.suspect


def _copy(env: MemoryEnvironment) -> MemoryEnvironment:
    assert env.writer is None, "an open transaction changes the committed version in place"
    other = MemoryEnvironment()
    other.current, other.last_id = env.current.copy(), env.last_id
    return other
