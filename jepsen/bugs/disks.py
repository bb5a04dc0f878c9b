"""Bugs that let a damaged page lose data: in reads, in copies and in the repair."""

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Constant, Edit
from jepsen.bugs.storage import NO_LOG

_DATA_PAGES = (
    Edit("jepsen.sim.faults.disks:BadPage.inject", '("log", "state", "state")', '("state",)'),
    Edit(
        "jepsen.sim.faults.pages:damage_page",
        "_pick(targets, rng)",
        '_pick([key for key in targets if key.startswith(b"d\\0\\0\\0\\1")] or targets, rng)',
    ),
)
"""Aims the damage at the default keyspace's records."""
_ON_A_LEADER = (
    Edit("jepsen.sim.faults.disks:BadPage.inject", "self.lose()", "self.lose(list(self.cluster.shards().values()))"),
    Edit("jepsen.sim.faults.disks:BadPage.inject", "self.rng.random() < 0.3 or ", ""),
    Edit("jepsen.sim.cluster:SimCluster.__init__", "scrub_seconds = 5.0", "scrub_seconds = 15.0"),
)
"""Damages a running leader, and leaves it some time before the scrub."""
_NO_CACHE = (Constant("kvstore.base.limits:RECORD_CACHE_BYTES", 1),)
_NO_CHECKS = (
    Edit("jepsen.sim.cluster:SimCluster.__init__", "consistency_check_seconds = 2", "consistency_check_seconds = 0"),
)
"""Frequent consistency checks would find the damage before anything else meets it."""
_ON_DISK = {"flush_ms": 100, "shards": 1, "loss": 0.0}

BUGS = (
    Bug(
        name="absence-not-proven",
        says="A key that LMDB does not find counts as absent, without a look at the inventory.",
        seen="kvstore 0.4.0",
        patches=(
            Edit(
                "kvstore.storage.inventory.reader:Reader.get",
                "raw = self.txn.get(key)",
                "if (raw := self.txn.get(key)) is None:\n            return None",
            ),
            Constant("kvstore.storage.state.lookup:TOGETHER_KEYS_MIN", 1 << 30),
        ),
        world=Store("register", ("bad-page",), {**_ON_DISK, "nodes": 3}, _DATA_PAGES + _NO_CACHE + _NO_CHECKS),
    ),
    Bug(
        name="snapshot-not-verified",
        says="A snapshot sends whatever LMDB returns, so the receiver copies a loss.",
        seen="kvstore 0.4.0",
        patches=(
            Edit(
                "kvstore.storage.state.snapshot_reader:LmdbSnapshot._cut",
                "iterate(self._txn,",
                'iterate(Reader(self._txn.txn, self._txn.layout, b""),',
            ),
        ),
        world=Store(
            "idempotence",
            ("bad-page", "kill"),
            {**_ON_DISK, "nodes": 5, "faults_at_once": 3},
            _DATA_PAGES + _ON_A_LEADER + _NO_CHECKS + NO_LOG,
        ),
    ),
    Bug(
        name="damaged-leader-stays",
        says="A leader whose scrub finds damage keeps its leadership, so its replica is never rebuilt.",
        seen="classic (a repair that waits for an event that nothing causes)",
        patches=(
            Edit("kvstore.server.multiraft.damage.repair:Repairs._advance", "self._hand_over(case, now_ms)", "pass"),
        ),
        world=Store("idempotence", ("bad-page",), {**_ON_DISK, "nodes": 3}, _DATA_PAGES + _ON_A_LEADER + _NO_CHECKS),
    ),
    Bug(
        name="one-record-stops-only-copy",
        says="A write to a damaged record stops a shard that no other replica can rebuild.",
        seen="kvstore 0.5.0",
        patches=(
            Edit("kvstore.server.replica.losses:Losses.require_only_copy", "not self.is_only_copy(state)", "True"),
        ),
        world=Store("register", ("bad-record",), {**_ON_DISK, "nodes": 3, "fault_seconds": 2.0, "rate": 15.0}),
    ),
)
