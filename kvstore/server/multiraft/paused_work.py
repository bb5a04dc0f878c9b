"""Continues the large entries and bulk reads that had to pause, in the scheduler's slices.

Invariant: a group waits at most once in each class of work. A step finds the group's replica when it runs, so a
           replica that was removed meanwhile gets none.
"""

from collections.abc import Callable
from functools import partial

from kvstore.server.multiraft.core import MultiRaftCore
from kvstore.server.replica import read_path
from kvstore.server.replica.replica import Replica
from kvstore.server.resources.long_work import Calls

Step = Callable[[Replica], None]


class PausedWork:
    def __init__(self, core: MultiRaftCore, run: Callable[[Replica, Step], None]) -> None:
        """`run` calls a step as the driver calls the rest of the core."""
        self._core = core
        self._run = run
        self._queued: set[tuple[Calls, int]] = set()

    def schedule(self) -> None:
        """Drain the two work lists."""
        environment = self._core.environment
        lists, scheduler = environment.work, environment.long_work
        if lists.large_entries:
            self._queue(
                lists.large_entries, scheduler.apply, partial(self._core.applier.apply_committed, in_slice=True)
            )
        if lists.bulk_reading:
            self._queue(lists.bulk_reading, scheduler.reads, partial(read_path.serve_bulk, in_slice=True))

    def _queue(self, groups: dict[int, None], work: Calls, step: Step) -> None:
        core = self._core
        for group in groups:
            if (replica := core.replicas.get(group)) is not None and (work, group) not in self._queued:
                self._queued.add((work, group))
                # An entry that is being loaded stays first, or many shards would evict each other's records.
                first = work is core.environment.long_work.apply and replica.apply_queue.loading is not None
                work.call(core.keyspace_of(group), partial(self._on_slice, work, group, step), first=first)
        groups.clear()

    def _on_slice(self, work: Calls, group: int, step: Step) -> None:
        self._queued.remove((work, group))
        if (replica := self._core.replicas.get(group)) is not None:
            self._run(replica, step)
