"""Bugs in two-phase commits, locks and leases."""

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Edit

_OVERLAPPING = {
    "nodes": 3,
    "shards": 3,
    "fault_seconds": 3.0,
    "latency_seconds": (0.005, 0.02),
    "loss": 0.0,
    "eager_resolver": False,
}
"""Slow links make commits overlap."""
_LATE_RESOLVE = Edit(
    "kvstore.server.service.commit.coordinator:_Commit._clean_up",
    "await self._cleaner.finish(",
    "await asyncio.sleep(0.3)\n    await self._cleaner.finish(",
)
"""Lengthens the time between an early response and the last shard's writes."""

BUGS = (
    Bug(
        name="write-skew",
        says="A prepared transaction validates the keys that it read, but locks only those that it writes.",
        seen="classic (snapshot isolation)",
        patches=(
            Edit(
                "kvstore.server.state.locks:wanted_by",
                "footprint(prepare.txn)",
                "[one for one in footprint(prepare.txn) if one.exclusive]",
            ),
        ),
        world=Store("write-skew", (), _OVERLAPPING),
    ),
    Bug(
        name="phantom",
        says="A scanned range is validated by the keys that it had, so an inserted key goes unnoticed.",
        seen="classic (repeatable read)",
        patches=(
            Edit(
                "kvstore.server.state.conditional:Evaluation._holds",
                "[(key, record.mod_revision) for key, record in pairs] == condition.keys",
                "all((found := self._get(key)) and found.mod_revision == at for key, at in condition.keys)",
            ),
        ),
        world=Store("phantom", (), _OVERLAPPING),
    ),
    Bug(
        name="increment-of-a-prepared-sum",
        says="An increment writes the sum that it computed at Prepare, although others share its lock.",
        seen="classic (lost update)",
        patches=(
            Edit(
                "kvstore.server.state.conditional:Evaluation._add",
                "self._intents.append(add)",
                "self._intents.append(KeptPut(0, key, total))",
            ),
        ),
        world=Store("txn-bank", (), {**_OVERLAPPING, "rate": 120.0}),
    ),
    Bug(
        name="lock-dropped-by-a-split",
        says="A split's right-hand shard does not inherit the locks and pending writes in its range.",
        seen="classic",
        patches=(
            Edit("kvstore.server.state.locks:Locks.split", 'right.parts.extend(narrowed(parts, key, b""))', "pass"),
        ),
        world=Store("txn-bank", ("split",), {**_OVERLAPPING, "rate": 120.0}),
    ),
    Bug(
        name="commit-after-abort",
        says="A slow coordinator commits a transaction that the resolver has aborted.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.server.state.participant:Participant._decide",
                "if not any(contains(part.start, part.end, decide.key) for part in parts):",
                "if False:",
            ),
        ),
        world=Store("txn-bank", (), {**_OVERLAPPING, "eager_resolver": True}),
    ),
    Bug(
        name="answer-before-decision",
        says="A commit that needs no results is acknowledged once it is prepared, although it can still be aborted.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.server.service.commit.coordinator:_Commit._decide",
                "attempt = decide.attempt",
                "attempt = decide.attempt\n"
                "    if not self._txn.results:\n"
                "        sent = asyncio.gather(self._ask_anchor(decide), return_exceptions=True)\n"
                "        self._shards.spawn(asyncio.wait([sent]))\n"
                "        return TxnDone(decide.result.failed, [])",
            ),
        ),
        world=Store("txn-append", (), {**_OVERLAPPING, "eager_resolver": True}),
    ),
    Bug(
        name="read-misses-decided-commit",
        says="A read ignores locks, so it misses a commit that was acknowledged before its shard applied it.",
        seen="classic",
        patches=(
            Edit("kvstore.server.state.reader:read", "if results is None or not executor.locks.parts:", "if True:"),
        ),
        world=Store("txn-append", (), _OVERLAPPING, ground=(_LATE_RESOLVE,)),
    ),
    Bug(
        name="scan-of-several-moments",
        says="A scan takes the shards' revisions, read one after another, for one moment.",
        seen="classic (read skew)",
        patches=(Edit("kvstore.server.service.moments:Moments._find", "len(pieces) == 1 or", "pieces or"),),
        world=Store("txn-bank", (), {**_OVERLAPPING, "rate": 120.0}),
    ),
    Bug(
        name="past-divides-a-commit",
        says="A read at a past time ignores the parts of commits that shards have applied since.",
        seen="classic (read skew)",
        patches=(Edit("kvstore.server.state.participant:Participant._resolve", "self._note_applied(parts)", "pass"),),
        world=Store("txn-bank", (), _OVERLAPPING),
    ),
    Bug(
        name="renewal-lost-to-expiry",
        says="An expiry that was proposed before a renewal was applied still ends the lease.",
        seen="classic",
        patches=(Edit("kvstore.server.state.leases:Leases.expire", "cancel(home, serial)", "cancel(home)"),),
        world=Store("lease", (), {**_OVERLAPPING, "clients": 24}),
    ),
    Bug(
        name="fence-ignored",
        says="A fenced write succeeds although its lock's key has expired.",
        seen="classic (a paused lock holder)",
        patches=(
            Edit(
                "kvstore.server.state.conditional:Evaluation._holds",
                "actual = 0 if record is None",
                "actual = condition.operand if record is None",
            ),
        ),
        world=Store("lock", (), {**_OVERLAPPING, "fault_seconds": 6.0, "latency_seconds": (0.001, 0.002)}),
    ),
)
