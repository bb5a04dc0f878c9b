"""Builds a Replica and its Raft core from a stored log. The caller adds it to the core."""

import zlib
from collections.abc import Callable

from kvstore.base.limits import COMMIT_LAG_ENTRIES_MAX
from kvstore.server.config.node import ReadMode
from kvstore.server.multiraft.core import election_ticks_of
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Inheritance, Replica
from kvstore.server.state.shard import ShardState
from kvstore.server.state.shard_meta import FOUNDING_TERM
from kvstore.storage.protocol import GroupLog, LogWrite, ReplicaIdentity, nobody_waits
from raft import Config, RawNode, SnapshotMeta

TERM_SKIP_MAX = 100_000  # two histories of a shard share a term about once in this many restores


def make_replica(
    environment: Environment,
    group: int,
    log: GroupLog,
    state: ShardState | None,
    *,
    newborn: bool = False,
    inherited: Inheritance | None = None,
    starting: bool = False,
) -> Replica:
    """`newborn` means that this replica has never run before; see RawNode. The other options are a split child's."""
    config = environment.config
    has_run = not newborn and log.initial_state()[0].term > FOUNDING_TERM
    raft_config = Config(
        replica_id=log.identity.replica_id,
        election_ticks=election_ticks_of(config),
        heartbeat_ticks=max(1, config.heartbeat_ms // config.tick_ms),
        tick_ms=config.tick_ms,
        lease_reads=config.read_mode == ReadMode.LEASE,
        committed_bytes_max=environment.memory.unapplied_bytes_max,
        spare_heartbeats=True,
        late_commits=True,
        shared_rounds=True,
        commit_lag_max=COMMIT_LAG_ENTRIES_MAX,
        term_skip=_term_skip(environment) if has_run else 0,
    )
    raw = RawNode(
        raft_config,
        log,
        environment.rng,  # shared: a private generator would be the largest part of a replica
        applied=0 if state is None else state.applied_index,
        now_ms=environment.clock.boot_ms(),
        campaign_barred=log.identity.damaged_at > 0,
        newborn=newborn,
    )
    if state is not None:
        log.set_snapshot(SnapshotMeta(state.applied_index, state.applied_term, state.conf_state))
    return Replica(
        group=group,
        replica_id=log.identity.replica_id,
        raw=raw,
        log=log,
        state=state,
        environment=environment,
        inherited=inherited,
        starting=starting,
    )


def _term_skip(environment: Environment) -> int:
    """A node cannot know whether its files are an older copy; see `raft.Config.term_skip`. The boot id is random."""
    return zlib.crc32(environment.boot.encode()) % TERM_SKIP_MAX


def make_lost(environment: Environment, group: int) -> Replica:
    """Build an empty replica for a log whose base state is lost. The leader will send a snapshot."""
    log = environment.log_store.open_group(group, verify_from=0)
    forget_log(environment, group, log)
    return make_replica(environment, group, log, None)


def forget_log(environment: Environment, group: int, log: GroupLog, done: Callable[[], None] = nobody_waits) -> None:
    """Empty a log whose base state is lost, and suspend voting. A replica that never had entries (its first snapshot
    was interrupted) has acknowledged nothing and keeps its vote, which the group may need."""
    damaged_at = max(log.last_index(), log.identity.damaged_at)
    damaged = ReplicaIdentity(replica_id=log.identity.replica_id, damaged_at=damaged_at)
    log.identity = damaged
    environment.log_store.submit([LogWrite(group=group, identity=damaged, reset=(0, 0))], done)
