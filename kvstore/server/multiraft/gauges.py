"""Gauges over the Raft groups of a node. A scrape takes about 1 ms per 1,000 replicas and does no I/O."""

from kvstore.base.health import Ailment
from kvstore.server.metrics import Metrics
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.multiraft.store_time import time_offsets
from kvstore.server.state.history import stored_bytes
from kvstore.server.state.locks import Locks
from raft import NO_REPLICA


def add_group_gauges(metrics: Metrics, multiraft: MultiRaft) -> None:
    replicas = multiraft.core.replicas

    def apply_lag() -> dict[str, float]:
        lags = [one.raw.commit - one.state.applied_index for one in replicas.values() if one.state and not one.failed]
        return {"max": max(lags, default=0), "sum": sum(lags)}

    metrics.add_gauge("kvstore_raft_groups", multiraft.core.role_counts)
    metrics.add_gauge("kvstore_raft_apply_lag_entries", apply_lag)
    metrics.add_gauge(
        "kvstore_shards",
        lambda: {
            "here": len(replicas),
            "led": sum(one.is_leader for one in replicas.values()),
            "indivisible": sum(one.is_leader and one.is_indivisible for one in replicas.values()),
            "frozen": len(multiraft.core.frozen),
            "leaderless": sum(one.raw.leader_id == NO_REPLICA for one in replicas.values()),
        },
    )
    metrics.add_gauge(
        "kvstore_queue_depth",
        lambda: {
            "staged": sum(len(one.proposals.staged) for one in replicas.values()),
            "proposed": sum(len(one.proposals.proposed) for one in replicas.values()),
            "reads": multiraft.core.gets.waiting_frames + sum(len(one.reads.waiting) for one in replicas.values()),
        },
    )

    def history_bytes() -> dict[str, float]:
        return {"": stored_bytes(one.state.history for one in replicas.values() if one.state and one.state.history)}

    def ttl_keys() -> dict[str, float]:
        return {"": sum(len(one.countdown.queue) for one in replicas.values() if one.state)}

    def lease_timers() -> dict[str, float]:
        return {"": sum(len(one.lease_clock.countdown.queue) for one in replicas.values() if one.state)}

    def large_deletes() -> dict[str, float]:
        return {"": sum(one.state.deletion is not None for one in replicas.values() if one.state)}

    def time_offset() -> dict[str, float]:
        offsets = time_offsets(multiraft.core)
        return {"ahead": offsets.ahead_ms / 1_000, "behind": offsets.behind_ms / 1_000}

    metrics.add_gauge("kvstore_time_offset_seconds", time_offset)
    metrics.add_gauge("kvstore_etcd_large_deletes", large_deletes)
    metrics.add_gauge("kvstore_lease_timers", lease_timers)
    metrics.add_gauge("kvstore_history_bytes", history_bytes)
    metrics.add_gauge("kvstore_ttl_keys", ttl_keys)
    metrics.add_gauge("kvstore_prepared_transactions", lambda: {"": sum(len(one.parts) for one in _locks(multiraft))})
    metrics.add_gauge("kvstore_commit_records", lambda: {"": sum(len(one.commits) for one in _locks(multiraft))})
    environment = multiraft.environment
    metrics.add_gauge("kvstore_clock_seconds", lambda: {"": environment.clock.wall_ms() / 1_000})
    metrics.add_gauge("kvstore_disk_full", lambda: {"": environment.disk_full})
    health = environment.health
    metrics.add_gauge("kvstore_unhealthy", lambda: {kind: kind in health.record.ailments for kind in Ailment})
    metrics.add_gauge("kvstore_probation_seconds", lambda: {"": health.record.probation_ms / 1_000})


def _locks(multiraft: MultiRaft) -> list[Locks]:
    return [one.state.locks for one in multiraft.core.replicas.values() if one.state is not None]
