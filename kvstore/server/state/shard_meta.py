"""The state machine's metadata in a shard image.

Layout: the FORMAT byte, then a MessagePack array of ShardMeta's fields.

Invariant: fields are added only at the end, with a default, and keep their meaning within one FORMAT.
Invariant: every parameter of `apply` that is not in an entry is stored here, so replicas with different versions or
           settings compute the same state.
"""

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import MIB, SESSION_ANSWERS_MAX, SESSION_WINDOW_MS, STAMP_AHEAD_MS_MAX
from kvstore.base.shards import ShardDescriptor
from kvstore.server.state.deletion import Deletion
from kvstore.server.state.history import History, Settings
from kvstore.server.state.leases import LeasesMeta
from kvstore.server.state.locks import LastPart, LocksMeta
from kvstore.server.state.maintenance import CorrectTime
from kvstore.server.state.timers import TimersMeta
from raft.types import ConfState

FOUNDING_INDEX = 1
"""With FOUNDING_TERM, the log start of a bootstrapped group or split child.

An empty log (index 0) therefore always needs a snapshot.
"""
FOUNDING_TERM = 1
"""The term of a group before its first campaign."""
CHILD_FIRST_TERM = 2
"""The term of a split child before its first campaign. The split may appoint a leader for it."""

FORMAT = 1
_FORMAT_BYTE = bytes([FORMAT])

ConfTuple = tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...], tuple[int, ...], bool]


class StateLimits(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Bounds that decide results, fixed when the shard is created."""

    window_ms: int = SESSION_WINDOW_MS  # result retention, and the maximum age of a mutation
    ahead_ms: int = STAMP_AHEAD_MS_MAX  # how far issued_at may be ahead of the timestamp
    answers_max: int = SESSION_ANSWERS_MAX  # stored results and sessions
    answer_bytes_max: int = 16 * MIB  # total size of structured results
    result_bytes_max: int = 8 * MIB  # values in the results of one entry: fits a stream message of 16 MiB
    delete_range_bytes_max: int = 4 * MIB  # read by one delete-range; then it stops early, with a cursor

    def __post_init__(self) -> None:
        assert self.window_ms > self.ahead_ms >= 0
        assert self.answers_max > 0
        assert self.answer_bytes_max > 0
        assert self.result_bytes_max > 0
        assert self.delete_range_bytes_max > 0


class Merging(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Marks a shard as frozen for a merge into its left neighbour (state/merge.py)."""

    index: int  # of the PrepareMerge in this shard's log
    term: int
    target: int  # shard id
    target_start: bytes  # full key
    target_version: int
    target_conf: int


ABSORBED_MAX = 64
"""Number of most recent merges that a shard records."""


class Absorbed(msgspec.Struct, array_like=True, frozen=True, order=True, forbid_unknown_fields=True):
    """A merge into this shard, into a shard it was split from, or into a shard it absorbed."""

    version: int  # shard version right after the merge
    shard: int  # id of the source


class ShardMeta(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    descriptor: ShardDescriptor
    revision: int
    stamp: int  # ms; of the last entry that had one
    floor: int  # ms; results issued at or before it may have been evicted
    limits: StateLimits
    data_bytes: int = 0  # full keys and values of all records; after a split an estimate, that may be below zero
    merging: Merging | None = None
    absorbed: tuple[Absorbed, ...] = ()  # sorted; the newest ABSORBED_MAX
    answers_over: int = 0  # temporary allowance above the limits after a merge
    answer_bytes_over: int = 0
    settings: Settings | None = None  # None until the first Configure, like `history`
    history: History | None = None
    timers: TimersMeta | None = None  # of the keys' TTLs; None until the first
    locks: LocksMeta | None = None  # None while no transaction is in progress
    leases: LeasesMeta | None = None  # None until the first
    rules: int = 0  # see maintenance.RULES_0_4
    pins_paused: bool = False  # the leader has changed since `stamp`
    deletion: Deletion | None = None  # the large delete in progress
    corrected: CorrectTime | None = None  # the last one that took effect
    site_epoch: int = 0  # see standby.py
    last_part: LastPart | None = None  # None before the rules of 0.7
    timers_stamp: int = 0  # `Timers.stamp`; 0 before the rules of 0.7


_FIELDS_ALWAYS = ShardMeta.__struct_fields__.index("merging")
_HISTORY = ShardMeta.__struct_fields__.index("history")
_DELETION = ShardMeta.__struct_fields__.index("deletion")
_encode = msgspec.msgpack.Encoder().encode
_metas = msgspec.msgpack.Decoder(ShardMeta)


def encode_meta(meta: ShardMeta) -> bytes:
    # Omit unused fields so that older versions can read the image.
    fields = list(msgspec.structs.astuple(meta))
    fields[_HISTORY] = meta.history and meta.history.stored()
    fields[_DELETION] = meta.deletion and meta.deletion.stored()
    while len(fields) > _FIELDS_ALWAYS and not fields[-1]:
        fields.pop()
    return _FORMAT_BYTE + _encode(fields)


def decode_meta(data: bytes) -> ShardMeta:
    """Raises DamagedRecord."""
    if data[:1] != _FORMAT_BYTE:
        raise DamagedRecord(
            f"shard metadata has unknown format {data[:1].hex() or '(empty)'}; this version reads format {FORMAT}"
        )
    try:
        return _metas.decode(memoryview(data)[1:])
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError, AssertionError) as error:
        raise DamagedRecord(f"shard metadata cannot be decoded: {error}") from None


def conf_to_tuple(conf: ConfState) -> ConfTuple:
    return conf.voters, conf.learners, conf.voters_outgoing, conf.learners_next, conf.auto_leave


def conf_from_tuple(conf: ConfTuple) -> ConfState:
    voters, learners, voters_outgoing, learners_next, auto_leave = conf
    return ConfState(
        voters=voters,
        learners=learners,
        voters_outgoing=voters_outgoing,
        learners_next=learners_next,
        auto_leave=auto_leave,
    )
