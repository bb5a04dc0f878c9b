"""From where on something of a node wants a look: the same for the page at /, `kvctl top` and `kvctl doctor`.

Invariant: the alert rules in deploy/prometheus have these levels too (tests/deploy/test_files), so that none of them
           fires while everything else says that all is well.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class WarnLevels:
    """What is above them wants a look."""

    clock_ms: int = 1_000  # between a node's wall clock and the middle one
    disk_used: float = 0.85  # part of the disk; from 0.95 on writes are refused
    stall_ms: int = 250  # 99th percentile of how late the loop is
    fsync_ms: int = 100  # 99th percentile of a commit of the log


WARN = WarnLevels()
