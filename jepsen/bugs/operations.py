"""Bugs in applying operations."""

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Edit

BUGS = (
    Bug(
        name="cas-with-an-old-revision",
        says="A compare-and-set accepts any earlier revision of the key.",
        seen="classic (lost update)",
        patches=(
            Edit(
                "kvstore.server.state.apply:_holds",
                "(0 if old is None else old.mod_revision) == operation.revision",
                "(0 if old is None else old.create_revision) <= operation.revision",
            ),
        ),
        world=Store("counter", ()),
    ),
    Bug(
        name="batch-not-atomic",
        says="A batch applies its operations one by one and stops at the first failed condition.",
        seen="classic",
        patches=(
            Edit("kvstore.server.state.apply:Executor._batch_reads", "if not _holds(inner, old):", "if False:"),
            Edit(
                "kvstore.server.state.apply:Executor._batch",
                "known.pop(key, ABSENT)",
                "known.pop(key, ABSENT)\n"
                "        if isinstance(inner, Cas) and not _holds(inner, self.store.get(key)):\n"
                "            self.revision = revision\n"
                "            return Mismatch(len(results), self.store.get(key))",
            ),
        ),
        world=Store("bank", ()),
    ),
    Bug(
        name="founders-own-clocks",
        says="Each bootstrap node timestamps the initial state itself, so replicas disagree on session expiry.",
        seen="this store, found by this simulation",
        patches=(
            Edit(
                "kvstore.server.multiraft.lifecycle:Lifecycle.found", "stamp=0,", "stamp=environment.clock.wall_ms(),"
            ),
        ),
        world=Store("stale", ("transfer",), {"skew_ms": 60_000}),
    ),
)
