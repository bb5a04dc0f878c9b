"""Shards that are too large or too busy are split; where, their leader decides, since only it has the keys.

A shard whose leader finds no legal key (one key group) is not asked again until it has grown. One whose load no cut
would divide (one hot key) is asked again after some minutes, and is split for its size all the same.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.base.ids import META_SHARD
from kvstore.base.limits import MIB
from kvstore.placement.model.moves import make_plan
from kvstore.placement.model.operators import Kind, Plan, Step, StepKind
from kvstore.placement.model.view import View


def split(view: View) -> Iterator[Plan]:
    for shard in [view.shards[one] for one in view.oversize]:
        if not view.has_room():
            return
        if shard.id == META_SHARD or not view.is_calm(shard.id):
            continue
        size = shard.data_bytes >= view.thresholds.split_bytes
        if not size and view.is_uneven(shard.id):
            continue
        reason = f"{shard.data_bytes // MIB} MiB" if size else f"{shard.load} operations per second"
        kind = Kind.SPLIT if size else Kind.SPLIT_LOAD
        yield make_plan(view, shard, kind, [Step(StepKind.SPLIT)], shard.nodes, shard.leader, reason)
