"""Reads that are older than they say."""

from __future__ import annotations

from jepsen.bugs.bug import Bug, RaftAlone, Store
from jepsen.bugs.patch import Edit

_BY_LEASE = {"read_mode": "lease"}
_BY_ROUNDS = {"read_mode": "index"}
_IGNORANT = {"tick_ms": 50, "heartbeat_ms": 100, "election_ms": 1_000, "clients": 60, "rate": 150.0}
"""So many clients that some have not been told of a new leader, and are not busy with the old one."""
_SLOW_CLOCKS = (Edit("jepsen.sim.node:SimClock.wall_ms", "self.boot_ms()", "self.boot_ms() // 4"),)
_SLOW = {
    "tick_ms": 20,
    "heartbeat_ms": 40,
    "election_ms": 300,
    "disk_seconds": (0.05, 0.2),
    "latency_seconds": (0.0075, 0.03),
    "clients": 12,
    "rate": 120.0,
}
"""A new leader is elected long before an entry of its own is on two disks."""

BUGS = (
    Bug(
        name="read-asks-nobody",
        says="Whoever believes that it leads answers from its own state.",
        seen="etcd 0.4 and Consul (Jepsen 2014)",
        patches=(
            Edit(
                "kvstore.replica.read_queue:Reads._begin",
                "self.rounds[context] = round_",
                "self.confirmed.append(round_)",
            ),
        ),
        world=Store("register", ("partition-leader",), {**_BY_ROUNDS, **_IGNORANT, "nodes": 5, "faults_at_once": 1}),
    ),
    Bug(
        name="read-from-any-replica",
        says="A replica answers linearizable reads though it does not lead.",
        seen="VoltDB 6.3 (Jepsen 2016): reads from the state of any replica",
        patches=(
            Edit(
                "kvstore.replica.replica:Replica.add_read",
                "if self.failed or self.state is None or not self.is_leader:",
                "if self.state is not None and not self.failed and not self.is_leader:\n"
                "                self._serve(request)\n"
                "                return None\n"
                "            if self.failed or self.state is None:",
            ),
        ),
        world=Store("register", ("transfer", "slow", "restart", "partition-one"), _BY_ROUNDS),
    ),
    Bug(
        name="read-before-own-commit",
        says="A new leader answers reads before an entry of its own term is committed.",
        seen="etcd #7331; TiKV #9351",
        patches=(Edit("raft.core:Core.has_term_commit", "self.log.commit >= self.leading.first_index", "True"),),
        world=Store("register", ("transfer", "kill", "partition-leader"), {**_BY_ROUNDS, **_SLOW}),
    ),
    Bug(
        name="read-context-reused",
        says="A read that is asked again has the context of its first attempt and takes that one's late answer.",
        seen="etcd #20418, #21399",
        patches=(
            Edit(  # the driver's rule, and of the driver in that world
                "tests.raft.sim.workload:Workload.context",
                'b"r%d.%d" % (replica.id, self._number)',
                'b"r%d" % replica.id',
            ),
        ),
        world=RaftAlone("reads"),
    ),
    Bug(
        name="support-not-withdrawn",
        says="A replica goes over to another leader, and its node still says that all of them stand by the old one.",
        seen="classic (a promise that outlives its term)",
        patches=(Edit("raft.core:Core._enter_term", "self.withdraw_support()", "pass"),),
        world=RaftAlone("reads"),
    ),
    Bug(
        name="support-of-another-term",
        says="A leader that was deposed and elected again answers at the read index of its first term.",
        seen="classic (a late answer to an old question)",
        patches=(Edit("raft.leader:has_support", " or core.term != term", ""),),
        world=RaftAlone("late-rounds"),
    ),
    Bug(
        name="lease-checked-before",
        says="The lease is checked by a clock that was read before the value was.",
        seen="TiKV #13553",
        patches=(
            Edit(  # the driver's rule, and of the driver in that world
                "tests.raft.sim.reads:Reads.lease_still_held",
                "node.term == term and node.lease_valid(self._replica.clock_ms())",
                "True",
            ),
        ),
        world=RaftAlone("lease"),
    ),
    Bug(
        name="lease-by-wall-clock",
        says="The lease is measured by the wall clock, which runs slow here.",
        seen="Redlock (Kleppmann 2016)",
        patches=(
            Edit(
                "kvstore.replica.replica:Replica._answer_by_lease",
                "clock = environment.clock",
                "real = environment.clock\n"
                "    ahead = self.__dict__.setdefault('wall_ahead_ms', real.wall_ms() - real.boot_ms())\n"
                "    clock = __import__('types').SimpleNamespace(boot_ms=lambda: real.wall_ms() - ahead)",
            ),
        ),
        world=Store(
            "register", ("partition-leader",), {**_BY_LEASE, **_IGNORANT, "nodes": 5, "faults_at_once": 1}, _SLOW_CLOCKS
        ),
    ),
    Bug(
        name="lease-from-the-answer",
        says="A lease begins when the round was answered, not when it was sent.",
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
