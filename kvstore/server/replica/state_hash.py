"""The hash of one replica's state at one log index, computed in short steps.

Invariant: the hash depends only on the applied log, not on flushes, restarts, snapshots or the storage format. It
           covers the log position, range, epoch, revision, settings, history index, timers, locks, executed keys,
           data and planes. Size estimates are local to a replica, and client sessions and history blocks expire, so
           they are left out.
Invariant: any change to the hashed bytes needs a new SCHEME. Otherwise a rolling upgrade would rebuild sound replicas.
"""

import hashlib
import struct
from itertools import islice

import msgspec

from kvstore.base.limits import KIB
from kvstore.server.state.executed_keys import encode_block
from kvstore.server.state.shard import ShardState
from kvstore.storage.protocol import SnapshotHeader, StateStore

SCHEME = 1
STEP_KEYS = 512
STEP_BYTES = 256 * KIB

_SHARD = struct.Struct(">5Q2I")
_RECORD = struct.Struct(">3Q2I")


class StateHash:
    """Captures the state on construction; entries applied later do not affect the result. Must be closed."""

    def __init__(self, state: ShardState, store: StateStore) -> None:
        self.index = state.applied_index
        self.descriptor = shard = state.descriptor
        self.digest: str | None = None  # set by the last step
        head = _SHARD.pack(
            self.index, state.applied_term, state.revision, shard.version, shard.conf, len(shard.start), len(shard.end)
        )
        self._sha = hashlib.sha256(head + shard.start + shard.end)
        history = state.history and state.history.stored()
        self._sha.update(
            msgspec.msgpack.encode((state.settings, history, state.timers.meta, state.locks.meta, state.leases.meta))
        )
        if state.rules:  # only once every member hashes them
            self._sha.update(msgspec.msgpack.encode(state.rules))
        if state.deletion is not None:
            self._sha.update(msgspec.msgpack.encode(state.deletion.stored()))
        if state.corrected.stamp:
            self._sha.update(msgspec.msgpack.encode(state.corrected))
        if state.site_epoch:
            self._sha.update(msgspec.msgpack.encode(state.site_epoch))
        if state.timers_stamp:
            self._sha.update(msgspec.msgpack.encode(state.timers_stamp))
        self._executed = sorted(state.sessions.executed.blocks.items())  # none before the rules of 0.7
        self._view = store.open_view(SnapshotHeader(shard.id, state.image(), shard.start, shard.end))
        self._records = iter(self._view)

    def step(self) -> None:
        """Hash the next few records. Raises DamagedRecord or SnapshotLost, after which only `close` may be called."""
        data = bytearray()
        if self._executed:
            while self._executed and len(data) < STEP_BYTES:
                block_id, block = self._executed.pop()
                data += msgspec.msgpack.encode((block_id, encode_block(block)))
            self._sha.update(data)
            return
        keys = 0
        for key, record in islice(self._records, STEP_KEYS):
            keys += 1
            if record is not None:
                value = record.value
                data += _RECORD.pack(record.mod_revision, record.create_revision, record.version, len(key), len(value))
                data += key
                data += value
                if len(data) >= STEP_BYTES:
                    break
        self._sha.update(data)
        if keys < STEP_KEYS and len(data) < STEP_BYTES:
            self.digest = self._sha.hexdigest()

    def close(self) -> None:
        self._view.close()
