"""How far the store's time is from the clocks, which it approaches only gradually (state/stamp.py)."""

from typing import NamedTuple

from kvstore.base.ids import META_SHARD
from kvstore.server.multiraft.core import MultiRaftCore


class TimeOffsets(NamedTuple):
    """The largest in each direction. Shards differ, since only new entries make one follow a wrong clock."""

    ahead_ms: int
    behind_ms: int


def time_offsets(core: MultiRaftCore) -> TimeOffsets:
    """Of the shards that this node leads. It takes the next timestamp, because an idle shard's last one is just old."""
    time = core.environment.cluster_time
    clock, last = time.clock, time.corrections.last
    led = [one for one in core.replicas.values() if one.is_leader and one.state is not None and one.group != META_SHARD]
    offsets = [0, *(one.stamp_now() - last.stamp_at(clock.wall_ms()) for one in led)]
    return TimeOffsets(max(offsets), -min(offsets))
