"""Bugs that cause stale reads."""

from jepsen.bugs.bug import Bug, RaftAlone, Store
from jepsen.bugs.patch import Edit

_BY_LEASE = {"read_mode": "lease"}
_BY_ROUNDS = {"read_mode": "index"}
_IGNORANT = {"tick_ms": 50, "heartbeat_ms": 100, "election_ms": 1_000, "clients": 60, "rate": 150.0}
"""Enough clients that some are idle and still point at the old leader."""
_SLOW_CLOCKS = (Edit("jepsen.sim.node:SimClock.wall_ms", "self.boot_ms()", "self.boot_ms() // 4"),)

BUGS = (
    Bug(
        name="read-asks-nobody",
        says="The leader serves reads without confirming its leadership.",
        seen="etcd 0.4 and Consul (Jepsen 2014)",
        patches=(
            Edit(
                "kvstore.server.replica.read_queue:Reads._begin",
                "self.rounds[context] = round_",
                "self.confirmed.append(round_)",
            ),
            Edit("kvstore.server.multiraft.reads.gets:GetQueue._begin", "self._voters.quorum(replica)", "{}"),
        ),
        world=Store("register", ("partition-leader",), {**_BY_ROUNDS, **_IGNORANT, "nodes": 5, "faults_at_once": 1}),
    ),
    Bug(
        name="unconfirmed-get-is-missing",
        says="A node reports a key as missing, instead of handing it back, when it cannot confirm that it leads.",
        seen="classic (an error taken for an empty result)",
        patches=(Edit("kvstore.server.multiraft.reads.gets:GetQueue._read", "else HANDED_BACK", "else None"),),
        world=Store("register", ("transfer", "partition-leader"), {**_BY_ROUNDS, "skew_ms": 0}),
    ),
    Bug(
        name="read-from-any-replica",
        says="Followers serve linearizable reads from their local state.",
        seen="VoltDB 6.3 (Jepsen 2016): reads from the state of any replica",
        patches=(
            Edit(
                "kvstore.server.replica.read_path:add_read",
                "if not (replica.is_leader and state is not None) and",
                "if replica.state is not None and not replica.failed and not replica.is_leader:\n"
                "            _serve(replica, request)\n"
                "            return None\n"
                "        if not (replica.is_leader and state is not None) and",
            ),
        ),
        world=Store("register", ("transfer", "slow", "restart", "partition-one"), _BY_ROUNDS),
    ),
    Bug(
        name="read-before-own-commit",
        says="A new leader serves reads before it has committed an entry in its own term.",
        seen="etcd #7331; TiKV #9351",
        patches=(Edit("raft.core:Core.has_term_commit", "self.log.commit >= self.leading.first_index", "True"),),
        world=RaftAlone("reads"),
    ),
    Bug(
        name="read-context-reused",
        says="A retried read reuses its ReadIndex context and accepts a late response to the first attempt.",
        seen="etcd #20418, #21399",
        patches=(
            Edit(  # the driver enforces this rule, so patch the simulation's driver
                "jepsen.raft_sim.workload:Workload.context",
                'b"r%d.%d" % (replica.id, self._number)',
                'b"r%d" % replica.id',
            ),
        ),
        world=RaftAlone("reads"),
    ),
    Bug(
        name="support-not-withdrawn",
        says="A node keeps its support epoch after one of its replicas has switched to another leader.",
        seen="classic (a promise that outlives its term)",
        patches=(Edit("raft.core:Core._enter_term", "self.withdraw_support()", "pass"),),
        world=RaftAlone("reads"),
        seeds_max=2_000,
    ),
    Bug(
        name="support-of-another-term",
        says="A re-elected leader serves reads at a read index from its earlier term.",
        seen="classic (a late response to an old request)",
        patches=(Edit("raft.leader:has_support", " or core.term != term", ""),),
        world=RaftAlone("late-rounds"),
    ),
    Bug(
        name="lease-checked-before",
        says="The leader lease is checked before the value is read instead of after.",
        seen="TiKV #13553",
        patches=(
            Edit(  # the driver enforces this rule, so patch the simulation's driver
                "jepsen.raft_sim.reads:Reads.lease_still_held",
                "node.term == term and node.lease_valid(self._replica.clock_ms())",
                "True",
            ),
        ),
        world=RaftAlone("lease"),
    ),
    Bug(
        name="lease-by-wall-clock",
        says="The leader lease is measured with the wall clock, which runs slow in this scenario.",
        seen="Redlock (Kleppmann 2016)",
        patches=(
            Edit(
                "kvstore.server.replica.read_path:_answer_by_lease",
                "clock = environment.clock",
                "real = environment.clock\n"
                "    ahead = replica.__dict__.setdefault('wall_ahead_ms', real.wall_ms() - real.boot_ms())\n"
                "    clock = __import__('types').SimpleNamespace(boot_ms=lambda: real.wall_ms() - ahead)",
            ),
        ),
        world=Store(
            "register", ("partition-leader",), {**_BY_LEASE, **_IGNORANT, "nodes": 5, "faults_at_once": 1}, _SLOW_CLOCKS
        ),
    ),
    Bug(
        name="lease-from-the-answer",
        says="The leader lease starts when heartbeats are acknowledged instead of when they were sent.",
        seen="classic (Raft thesis, 6.4.1)",
        patches=(
            Edit(
                "raft.leader:confirm_rounds",
                "lead.lease.confirm(core.tracker.promised_round())",
                "lead.lease.confirm(core.tracker.promised_round())\n"
                "        if lead.lease.start_ms is not None:\n"
                "            lead.lease.start_ms = core.now_ms",
            ),
        ),
        world=RaftAlone("lease"),
    ),
)
