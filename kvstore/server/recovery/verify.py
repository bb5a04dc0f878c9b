"""Reads all of a stopped replica's flushed state, so that recovery never builds on a damaged copy.

Invariant: it reads what a Raft snapshot of the replica would hold, because the kept replica has to send one.
"""

from contextlib import closing
from itertools import count

from kvstore.server.state.shard import ShardState
from kvstore.storage.protocol import StateStore


def verify_state(store: StateStore, group: int) -> None:
    """Read the shard's data, planes, history and sessions. Raises DamagedRecord."""
    shard = ShardState.load(group, store.shards()[group], store.sessions(group), store).descriptor
    reader = store.open_snapshot(group, shard.start, shard.end)
    assert reader is not None, "a stopped node has no flush in progress"
    with closing(reader):
        for number in count():
            if reader.chunk(number) is None:
                return
