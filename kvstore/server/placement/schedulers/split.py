"""Splits shards that are too large or too busy. The shard's leader chooses the key, since it has the data.

A shard with no legal split key (one key group) is retried once it has grown. A shard whose load cannot be divided (one
hot key) is retried after a delay, and can still be split by size.
"""

from collections.abc import Iterator

from kvstore.base.ids import META_SHARD
from kvstore.base.limits import MIB
from kvstore.server.placement.model.moves import make_plan
from kvstore.server.placement.model.operators import Kind, Plan, Step, StepKind
from kvstore.server.placement.model.shard_size import split_bytes
from kvstore.server.placement.model.view import View


def split(view: View) -> Iterator[Plan]:
    for shard in [view.shards[one] for one in view.oversize]:
        if not view.has_room():
            return
        size = shard.data_bytes >= split_bytes(view, shard.keyspace)
        if not size and (shard.load < view.thresholds.split_load or view.is_uneven(shard.id)):
            continue
        if shard.id == META_SHARD or not view.is_stable(shard.id):
            continue
        reason = f"{shard.data_bytes // MIB} MiB" if size else f"{shard.load} operations per second"
        kind = Kind.SPLIT if size else Kind.SPLIT_LOAD
        yield make_plan(view, shard, kind, [Step(StepKind.SPLIT)], shard.nodes, shard.leader, reason)
