"""The hash jobs of all replicas on a node: this node's part in consistency checks (docs/disk-damage.md).

A shard's leader starts a job, polls it and finishes it. Hashing advances only during a poll, and a job that is no
longer polled expires, so a failed leader leaves no work and no open transaction behind.

Invariant: there are at most JOBS_MAX jobs, and they hash as the scheduler's background work.
Invariant: a replica is rebuilt only if it still has the state object and the descriptor that the named check hashed.
"""

import asyncio
import contextlib
import logging
from dataclasses import dataclass, field

import msgspec

from kvstore.base.errors import DamagedRecord, Overloaded, Unavailable
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.direct_reads import reading
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.state_hash import StateHash
from kvstore.server.state.shard import ShardState
from kvstore.storage.errors import SnapshotLost

logger = logging.getLogger(__name__)

JOBS_MAX = 8
POLL_SECONDS = 1.0
EXPIRY_SECONDS = 15.0
MARKER_WAIT_MS = 10_000


class Position(msgspec.Struct, frozen=True):
    """Where a replica was when its job started."""

    applied_index: int
    applied_term: int
    term: int


class HashProgress(msgspec.Struct, frozen=True):
    """The reply to a poll."""

    index: int = 0
    hash: str | None = None
    corrupt: bool = False  # a stored record failed its checksum

    @property
    def done(self) -> bool:
        return self.hash is not None or self.corrupt


@dataclass(slots=True)
class _Job:
    check: str
    replica: Replica
    state: ShardState
    started_ms: int
    expiry: asyncio.TimerHandle
    after: int | None  # the state is captured at the first empty entry past this index; None = no such wait
    captured: asyncio.Event = field(default_factory=asyncio.Event)
    hasher: StateHash | None = None
    progress: HashProgress = field(default_factory=HashProgress)
    damage: DamagedRecord | None = None


class HashJobs:
    """One per node, whose empty entries it watches. A new check replaces the previous job of its shard."""

    def __init__(self, multiraft: MultiRaft) -> None:
        self._multiraft = multiraft
        self._environment = multiraft.environment
        self._jobs: dict[int, _Job] = {}
        self._closed = False
        multiraft.core.applier.on_empty_entry = self._on_empty_entry

    def start(self, shard: int, check: str, after: int | None) -> Position:
        """Capture the state now, or at the first empty entry past index `after`. Raises Unavailable, Overloaded."""
        self._discard(shard)
        replica = self._multiraft.core.replicas.get(shard)
        if self._closed or replica is None or replica.state is None or not self._is_running(replica):
            raise Unavailable("the replica is stopped or still catching up")
        if self._environment.disk_full:  # an open transaction keeps LMDB from reusing pages
            raise Unavailable("the disk is nearly full")
        if len(self._jobs) >= JOBS_MAX:
            raise Overloaded(f"{JOBS_MAX} consistency checks are already running on this node")
        job = _Job(check, replica, replica.state, self._environment.clock.boot_ms(), self._expire_later(shard), after)
        self._jobs[shard] = job
        if after is None:
            with reading(replica):
                self._capture(job)
        return Position(job.state.applied_index, job.state.applied_term, replica.raw.term)

    def _on_empty_entry(self, replica: Replica, index: int) -> None:
        job = self._jobs.get(replica.group)
        if job is not None and job.after is not None and index > job.after and replica.state is job.state:
            self._capture(job)

    def _capture(self, job: _Job) -> None:
        job.after = None
        job.hasher = StateHash(job.state, self._environment.state_store)
        job.captured.set()

    async def poll(self, shard: int, check: str) -> HashProgress:
        """Hash for up to POLL_SECONDS. Raises Unavailable if the job cannot finish."""
        job = self._current(shard, check)
        job.expiry.cancel()
        job.expiry = self._expire_later(shard)
        clock = self._environment.clock
        if job.hasher is None and clock.boot_ms() - job.started_ms > MARKER_WAIT_MS:
            raise Unavailable("the replica did not reach the index of the check in time")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POLL_SECONDS):
                await job.captured.wait()
                while not job.progress.done:
                    await self._environment.long_work.background.next_slice()
                    self._step(self._current(shard, check))
        return job.progress

    def _step(self, job: _Job) -> None:
        hasher = job.hasher
        if hasher is None or job.progress.done:
            return
        try:
            hasher.step()
            job.progress = HashProgress(hasher.index, hasher.digest)
        except SnapshotLost:
            self._discard(job.replica.group)
            raise Unavailable("the storage engine closed the read transaction") from None
        except DamagedRecord as error:
            # The replica keeps running until the verdict: the other replicas may be corrupt too.
            logger.error("group %d: consistency check: %s", job.replica.group, error)
            job.damage = error
            job.progress = HashProgress(hasher.index, corrupt=True)
        if job.progress.done:
            hasher.close()

    def finish(self, shard: int, check: str, *, rebuild: bool) -> None:
        """End the job. With `rebuild`, stop the replica; its data is dropped once another replica leads."""
        job = self._jobs.get(shard)
        if job is None or job.check != check:
            return
        self._discard(shard)
        replica, hasher = job.replica, job.hasher
        if not rebuild or hasher is None or not self._is_valid(job):
            return
        if job.state.descriptor == hasher.descriptor and not replica.holds_requests:
            self._environment.metrics.consistency_rebuilds += 1
            reason = f"its state at index {hasher.index} differs from the majority's"
            replica.stop_for_rebuild(reason, witness=job.damage is not None)  # otherwise its log may be the cause
            self._multiraft.mark(replica)

    def close(self) -> None:
        self._closed = True
        for shard in list(self._jobs):
            self._discard(shard)

    def _current(self, shard: int, check: str) -> _Job:
        job = self._jobs.get(shard)
        if job is None or job.check != check or not self._is_valid(job):
            raise Unavailable("the check was interrupted on this replica")
        return job

    def _is_valid(self, job: _Job) -> bool:
        return job.replica.state is job.state and self._is_running(job.replica)

    def _is_running(self, replica: Replica) -> bool:
        """A replica that may not vote must not count towards a majority: the shard could not go on with it."""
        unusable = replica.failed or replica.installing or replica.removed or replica.healing.damaged
        return not (unusable or replica.diverged) and self._multiraft.core.replicas.get(replica.group) is replica

    def _expire_later(self, shard: int) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(EXPIRY_SECONDS, self._discard, shard)

    def _discard(self, shard: int) -> None:
        job = self._jobs.pop(shard, None)
        if job is not None:
            job.expiry.cancel()
            if job.hasher is not None:
                job.hasher.close()
            if job.damage is not None and self._is_valid(job):
                job.replica.report_damage(job.damage)
