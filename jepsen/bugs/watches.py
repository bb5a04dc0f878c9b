"""Bugs in history, watches and expiry."""

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Constant, Edit

_BRIEF = {"nodes": 3, "fault_seconds": 5.0, "small_buffers": True}
"""Small buffers make watchers read history."""
_FULL_HISTORY = (Constant("jepsen.workloads.watch:SHORT_HISTORY_SHARE", 0.0),)
_SHORT_HISTORY = (Constant("jepsen.workloads.watch:SHORT_HISTORY_SHARE", 1.0),)

BUGS = (
    Bug(
        name="event-lost-at-a-split",
        says="A watch of a split's right-hand shard skips the changes that it inherited.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.server.state.history_reads:HistoryReader.changes",
                "if behind:",
                "if behind and span.start >= start:",
            ),
        ),
        world=Store("watch", ("split",), {**_BRIEF, "shards": 1}, _FULL_HISTORY),
    ),
    Bug(
        name="event-repeated-after-merge",
        says="A watch of a merged shard resumes both halves from the lower of their revisions.",
        seen="classic (one position per shard)",
        patches=(
            Edit(
                "kvstore.server.service.watch.keyspace:KeyspaceWatches._read_revision",
                "if max(reached) > revision:",
                "state = self._source.tail.state_of(route.id)\n"
                "    spans = state.history.spans if state and state.history else ()\n"
                "    if min(reached) > UNLISTED and any(span.start > route.start for span in spans):\n"
                "        for low, high, _ in list(resumed.within(route.start, route.end)):\n"
                "            resumed.assign(low, high, min(reached))\n"
                "    if max(reached) > revision:",
            ),
        ),
        world=Store("watch", ("merge",), {**_BRIEF, "shards": 5}, _FULL_HISTORY),
    ),
    Bug(
        name="compacted-event-skipped",
        says="A watch below the compaction point continues with the retained changes instead of failing.",
        seen="classic",
        patches=(
            Edit("kvstore.server.state.history_reads:HistoryReader.changes", "if 0 <= revision < floor:", "if False:"),
        ),
        world=Store("watch", (), _BRIEF, _SHORT_HISTORY),
    ),
    Bug(
        name="expiry-by-wall-clock",
        says="TTLs are measured with the wall clock, so keys expire early after it jumps.",
        seen="classic",
        patches=(
            Edit("kvstore.server.replica.countdown:Countdown._now", "boot_ms", "wall_ms"),
            Edit("kvstore.server.replica.countdown:Countdown.measure", "boot_ms", "wall_ms"),
            Edit(
                "kvstore.server.multiraft.upkeep:Upkeep.tick",
                "conditions = (",
                "now_ms = environment.clock.wall_ms()\n    conditions = (",
            ),
        ),
        world=Store("ttl", ("clock",), {**_BRIEF, "shards": 3, "faults_at_once": 4}),
    ),
)
