"""Bugs in elections, log replication and quorums."""

from jepsen.bugs.bug import Bug, RaftAlone, Store
from jepsen.bugs.patch import Edit

_HASTY = {"tick_ms": 20, "heartbeat_ms": 40, "election_ms": 300, "disk_seconds": (0.05, 0.3)}
_AFTER_A_VOTE = Store("register", ("kill-voter",), {**_HASTY, "nodes": 3, "pause_seconds": (0.1, 0.5)})

BUGS = (
    Bug(
        name="vote-not-stored",
        says="Votes are not persisted, so a restarted node can vote twice in one term.",
        seen="PySyncObj #84, #202",
        patches=(
            Edit("raft.raw_node:RawNode._take_hard_state", "HardState(*state)", "HardState(state[0], 0, state[2])"),
        ),
        world=_AFTER_A_VOTE,
    ),
    Bug(
        name="vote-before-sync",
        says="A vote is granted before it is durable.",
        seen="PySyncObj #84",
        patches=(Edit("raft.election:on_vote_request", "core.send_durable(reply)", "core.send(reply)"),),
        world=_AFTER_A_VOTE,
    ),
    Bug(
        name="votes-for-any-log",
        says="A candidate can win an election without all committed entries.",
        seen="classic (Raft, 5.4.1)",
        patches=(Edit("raft.election:on_vote_request", "free and up_to_date and", "free and"),),
        world=Store("register", ("kill", "partition-one", "partition-leader", "slow")),
    ),
    Bug(
        name="old-term-counted",
        says="The leader commits entries of an earlier term by counting their replicas.",
        seen="classic (Raft, figure 8)",
        patches=(Edit("raft.leader:maybe_commit", "index < lead.first_index or ", ""),),
        world=RaftAlone("elections"),
    ),
    Bug(
        name="ack-before-own-sync",
        says="The leader counts itself towards the quorum before its own log is durable.",
        seen="etcd #14370",
        patches=(Edit("raft.leader:on_own_durable", "core.log.stable_index", "core.log.last_index"),),
        world=RaftAlone("disk"),
    ),
    Bug(
        name="previous-term-not-checked",
        says="A follower appends without checking the term of the previous entry.",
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
        says="A follower keeps an entry that conflicts with the leader's log.",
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
        says="A follower advances its commit index past the last entry that matches the leader's.",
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
        says="A membership change needs only a majority of the new configuration.",
        seen="classic (Raft, 6); a related reconfiguration bug lost data in RethinkDB 2.2.3 (Jepsen 2016)",
        patches=(
            Edit("raft.quorum:joint_index", "if not outgoing:", "if True:"),
            Edit("raft.quorum:joint_vote", "second = majority_vote(outgoing, votes)", "second = first"),
        ),
        world=RaftAlone("membership"),
    ),
    Bug(
        name="learner-counted",
        says="Learners count towards election and commit quorums.",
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
        says="A new leader starts a membership change while another may be pending in its log.",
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
        says="A replica keeps voting after it has lost log records.",
        seen="NATS 2.12.1 (Jepsen 2025): damaged files on a minority; Protocol-Aware Recovery (FAST 2018)",
        patches=(
            Edit("raft.election:on_vote_request", " and not core.barred", ""),
            Edit("raft.core:Core.can_campaign", " and not self.barred", ""),
            Edit("raft.core:Core.become_candidate", "assert not self.barred", "pass"),
        ),
        world=RaftAlone("damage"),
    ),
)
