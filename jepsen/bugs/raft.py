"""Elections, the log, and who counts."""

from __future__ import annotations

from jepsen.bugs.bug import Bug, RaftAlone, Store
from jepsen.bugs.patch import Edit

_HASTY = {"tick_ms": 20, "heartbeat_ms": 40, "election_ms": 300, "disk_seconds": (0.05, 0.3)}
_AFTER_A_VOTE = Store("register", ("kill-voter",), {**_HASTY, "nodes": 3, "pause_seconds": (0.1, 0.5)})

BUGS = (
    Bug(
        name="vote-not-stored",
        says="A vote is not on the disk: who restarts votes for another one in the same term.",
        seen="PySyncObj #84, #202",
        patches=(
            Edit("raft.raw_node:RawNode._take_hard_state", "HardState(*state)", "HardState(state[0], 0, state[2])"),
        ),
        world=_AFTER_A_VOTE,
    ),
    Bug(
        name="vote-before-sync",
        says="A vote is answered before it is on the disk.",
        seen="PySyncObj #84",
        patches=(Edit("raft.election:on_vote_request", "core.send_durable(reply)", "core.send(reply)"),),
        world=_AFTER_A_VOTE,
    ),
    Bug(
        name="votes-for-any-log",
        says="A candidate is elected whose log lacks what is committed.",
        seen="classic (Raft, 5.4.1)",
        patches=(Edit("raft.election:on_vote_request", "free and up_to_date and", "free and"),),
        world=Store("register", ("kill", "partition-one", "partition-leader", "slow")),
    ),
    Bug(
        name="old-term-counted",
        says="Entries of an older term are committed by counting them.",
        seen="classic (Raft, figure 8)",
        patches=(Edit("raft.leader:maybe_commit", "index < lead.first_index or ", ""),),
        world=RaftAlone("elections"),
    ),
    Bug(
        name="ack-before-own-sync",
        says="The leader counts its own log before it is on the disk.",
        seen="etcd #14370",
        patches=(Edit("raft.leader:on_own_durable", "core.log.stable_index", "core.log.last_index"),),
        world=RaftAlone("disk"),
    ),
    Bug(
        name="previous-term-not-checked",
        says="A follower appends behind an entry of another term than the leader's.",
        seen="classic (Raft, 5.3)",
        patches=(
            Edit(
                "raft.log:RaftLog.maybe_append",
                "not self.matches(index=index, term=log_term)",
                "index > self.last_index",
            ),
        ),
        world=RaftAlone("elections"),
    ),
    Bug(
        name="conflict-not-truncated",
        says="A follower keeps its own entry where the leader's has another term.",
        seen="CockroachDB #36353, #61990",
        patches=(
            Edit(
                "raft.log:RaftLog._known_count",
                "if known == 0 or self.matches(index=entries[known - 1].index, term=entries[known - 1].term):",
                "if True:",
            ),
        ),
        world=Store("register", ("partition-leader", "pause", "kill")),
    ),
    Bug(
        name="commit-beyond-match",
        says="A follower takes the leader's commit index for entries that are only its own.",
        seen="Copycat #265; RabbitMQ ra #508",
        patches=(
            Edit("raft.leader:_send_round", "commit=min(progress.match, commit)", "commit=commit"),
            Edit(
                "raft.follower:on_heartbeat",
                "_on_heartbeat_commit(core, message.commit)",
                "core.log.commit_to(min(message.commit, core.log.last_index))",
            ),
        ),
        world=RaftAlone("elections"),
    ),
    Bug(
        name="joint-consensus-skipped",
        says="A change of the members is decided by a majority of the new ones alone.",
        seen="classic (Raft, 6); RethinkDB 2.2.3 (Jepsen 2016) lost data in another flaw of a change of members",
        patches=(
            Edit("raft.quorum:joint_index", "if not outgoing:", "if True:"),
            Edit("raft.quorum:joint_vote", "second = majority_vote(outgoing, votes)", "second = first"),
        ),
        world=RaftAlone("membership"),
    ),
    Bug(
        name="learner-counted",
        says="Replicas that are no voters yet vote and acknowledge.",
        seen="YugaByte DB 1.1.9 (Jepsen 2019)",
        patches=(
            Edit("raft.election:_ask", "core.tracker.voter_ids", "core.tracker.progress"),
            Edit("raft.tracker:Tracker.record_vote", "self.conf.voters,", "(*self.conf.voters, *self.conf.learners),"),
            Edit(
                "raft.tracker:Tracker.committed_index",
                "[progress[voter].match for voter in conf.voters]",
                "[progress[voter].match for voter in (*conf.voters, *conf.learners)]",
            ),
        ),
        world=RaftAlone("membership"),
    ),
    Bug(
        name="change-before-own-commit",
        says="A new leader begins a change of the members although one may be pending in its log.",
        seen="Raft's single-server changes (Ongaro, raft-dev 2015)",
        patches=(
            Edit(
                "raft.core:LeaderState.__init__",
                "self.pending_conf_index = first_index - 1",
                "self.pending_conf_index = 0",
            ),
        ),
        world=RaftAlone("membership"),
    ),
    Bug(
        name="amnesiac-votes",
        says="A replica that lost records of its log goes on voting.",
        seen="NATS 2.12.1 (Jepsen 2025): damaged files on a minority; Protocol-Aware Recovery (FAST 2018)",
        patches=(
            Edit("raft.election:on_vote_request", " and not core.barred", ""),
            Edit("raft.core:Core.can_campaign", " and not self.barred", ""),
            Edit("raft.core:Core.become_candidate", "assert not self.barred", "pass"),
        ),
        world=RaftAlone("damage"),
    ),
)
