"""The payload of a log entry: a timestamp and a batch of commands.

Layout: the FORMAT byte, then MessagePack [stamp, [command, ...]]. Each command starts with its tag. A write embeds the
client's bytes unchanged. A split or merge command is alone in its entry, so every other entry belongs entirely to the
old shard or the new one.

Invariant: without limits, `decode_payload` and `DecodedWrite.decode` accept anything that a leader using this format
           could accept. They check only hard limits, and raise DamagedRecord on a violation.
Invariant: unknown fields are rejected: a replica that cannot understand an entry must stop rather than diverge.
"""

from collections.abc import Sequence

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import LONG_KEY_BYTES_MAX, SESSION_BYTES, Limits
from kvstore.base.shards import ShardDescriptor
from kvstore.operations import Add, Batch, DeleteRange, Mutation, Put, Restore, Txn, decode_mutations
from kvstore.operations.etcd import CompactTo, NestedTxn, PutAll, Update, steps_of
from kvstore.operations.snapshots import ChangePin
from kvstore.operations.standby import Keys, StandbyWrite
from kvstore.operations.two_phase import TWO_PHASE, Prepare
from kvstore.server.state.maintenance import Step

FORMAT = 1
PRINCIPAL_BYTES_MAX = 64
_OWNED_ID_BYTES = range(SESSION_BYTES, SESSION_BYTES + PRINCIPAL_BYTES_MAX + 1)
_FORMAT_BYTE = bytes([FORMAT])


class Write(msgspec.Struct, array_like=True, tag=1, gc=False, forbid_unknown_fields=True):
    """One frame of independent mutations."""

    version: int  # shard version that the caller expects
    session: bytes  # SESSION_BYTES, or empty: no exactly-once
    low: int  # lowest seq that the session still waits for
    issued_at: int  # ms; unchanged on retries
    operations: msgspec.Raw  # list[Mutation]


class FingerprintedWrite(Write, tag=16):
    """A write whose session stands for one request. It is rejected if the session has another fingerprint."""

    fingerprint: bytes


class OwnedWrite(FingerprintedWrite, tag=17):
    """A write by an authenticated caller.

    A session has a shared id (the client's 16 bytes) and a private one (those bytes and the principal's name), which no
    other caller can name. Results are stored under `session` and looked up under `alias` too, so a retry is recognised
    while the cluster moves from shared ids to private ones.
    """

    alias: bytes


class Maintain(Write, tag=18):
    """A write by the leader itself. It has no session, and its operations are a list of `maintenance.Step`."""

    @classmethod
    def of(cls, version: int, steps: Sequence[Step]) -> Maintain:
        return cls(version, b"", 0, 0, msgspec.Raw(_encode(steps)))

    def steps(self) -> list[Step]:
        """Raises DamagedRecord."""
        try:
            return _steps.decode(self.operations)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise DamagedRecord(f"maintenance steps cannot be decoded: {error}") from None


class Split(msgspec.Struct, array_like=True, tag=2, frozen=True, forbid_unknown_fields=True):
    """Split off the right half as a new shard.

    Applies only in the named shard epoch, so at most one attempt succeeds.
    """

    version: int  # part of the shard epoch
    conf: int  # part of the shard epoch; fixes the replicas of both halves
    key: bytes  # full; the first key of the right half
    child: int  # the right half's shard id, never used before
    left_bytes: int  # how much of the shard's data_bytes the left half keeps; an estimate


class PrepareMerge(msgspec.Struct, array_like=True, tag=3, frozen=True, forbid_unknown_fields=True):
    """Freeze this shard for a merge into its left neighbour, the target. See state/merge.py."""

    version: int  # of this shard's epoch
    conf: int
    target: int  # shard id
    target_start: bytes  # full key; the shard that later owns it knows the merge's outcome
    target_version: int  # the target rejects the merge in any other shard epoch
    target_conf: int


class CommitMerge(msgspec.Struct, array_like=True, tag=4, frozen=True, forbid_unknown_fields=True):
    """Absorb the frozen right neighbour. Applies only in the named shard epoch."""

    version: int  # of this shard's epoch
    conf: int
    source: ShardDescriptor  # as it was frozen
    index: int  # of the PrepareMerge in the source's log
    term: int


class RollbackMerge(msgspec.Struct, array_like=True, tag=5, frozen=True, forbid_unknown_fields=True):
    """Unfreeze this shard because its target can no longer absorb it."""

    index: int  # of the PrepareMerge


class BarMerge(msgspec.Struct, array_like=True, tag=6, frozen=True, forbid_unknown_fields=True):
    """Raise the shard version if the epoch still matches, invalidating any CommitMerge for that epoch."""

    version: int
    conf: int


AdminCommand = Split | PrepareMerge | CommitMerge | RollbackMerge | BarMerge
"""Commands that change the shard itself rather than its data."""
Command = Write | FingerprintedWrite | OwnedWrite | Maintain | AdminCommand


class Payload(msgspec.Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    stamp: int  # ms
    commands: list[Command]

    @property
    def admin_command(self) -> AdminCommand | None:
        """The entry's admin command, if any. It is always alone in its entry."""
        first = self.commands[0] if self.commands else None
        return None if first is None or isinstance(first, Write) else first

    @property
    def writes(self) -> list[Write]:
        """The commands of a non-admin entry."""
        return [command for command in self.commands if isinstance(command, Write)]


_encode = msgspec.msgpack.Encoder().encode
_payloads = msgspec.msgpack.Decoder(Payload)
_steps = msgspec.msgpack.Decoder(list[Step])
_mutations = msgspec.msgpack.Decoder(list[Mutation])


def encode_payload(stamp: int, commands: Sequence[Command]) -> bytes:
    """Encode an entry's data without modifying `commands`."""
    assert stamp >= 0
    return _FORMAT_BYTE + _encode(Payload(stamp, commands if type(commands) is list else list(commands)))


def decode_payload(data: bytes) -> Payload:
    """Raises DamagedRecord, which stops the replica."""
    if data[:1] != _FORMAT_BYTE:
        raise DamagedRecord(
            f"entry has unknown format {data[:1].hex() or '(empty)'}; this version reads format {FORMAT}"
        )
    try:
        payload = _payloads.decode(data[1:])
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DamagedRecord(f"entry cannot be decoded: {error}") from None
    if payload.stamp < 0:
        raise DamagedRecord(f"entry has a negative timestamp: {payload.stamp}")
    for command in payload.commands:
        if type(command) is Write and len(command.session) == SESSION_BYTES:
            continue
        if not isinstance(command, Write):
            if len(payload.commands) > 1:
                raise DamagedRecord("entry combines a split or merge with other commands")
        elif len(command.session) not in (_OWNED_ID_BYTES if type(command) is OwnedWrite else (0, SESSION_BYTES)):
            raise DamagedRecord(f"entry has an invalid session id length: {len(command.session)} bytes")
    return payload


class DecodedWrite(msgspec.Struct, gc=False, eq=False, frozen=True):
    """A write with decoded operations. The leader gets it from staging; followers decode it."""

    write: Write
    operations: list[Mutation]

    @classmethod
    def decode(cls, write: Write, limits: Limits | None = None) -> DecodedWrite:
        """With limits (a leader): raises Invalid or TooLarge. Without (a committed entry): raises DamagedRecord."""
        if limits is not None and type(write) is not Maintain:
            return cls(write, decode_mutations(write.operations, limits))
        return _decode_committed(write)


Decoded = tuple[int, AdminCommand | None, list[DecodedWrite]]
"""The timestamp of a committed entry, and either its admin command or its writes."""


def decode_entry(data: bytes) -> Decoded:
    """Raises DamagedRecord."""
    payload = decode_payload(data)
    writes = []
    for command in payload.commands:
        if not isinstance(command, Write):
            return payload.stamp, command, []
        writes.append(_decode_committed(command))
    return payload.stamp, None, writes


def _decode_committed(write: Write) -> DecodedWrite:
    if type(write) is Maintain:
        return DecodedWrite(write, [])
    try:
        operations = _mutations.decode(write.operations)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DamagedRecord(f"operations of an entry cannot be decoded: {error}") from None
    for operation in operations:
        if type(operation) is not Put or not 0 < len(operation.key) <= LONG_KEY_BYTES_MAX:
            _check_keys(operation)
    return DecodedWrite(write, operations)


def _check_keys(operation: Mutation) -> None:
    """A key that LMDB cannot store would fail the flush and crash every node at once."""
    if isinstance(operation, NestedTxn):
        for nested in steps_of(operation):
            if type(nested) is Update:
                _check_key(nested.key)
    elif type(operation) is PutAll:
        if not 0 < len(operation.keys) == len(operation.values):
            raise DamagedRecord("entry has a transaction whose keys and values do not match")
        _check_all(operation.keys)
    elif isinstance(operation, Txn):
        for step in (*operation.then, *operation.otherwise):
            if isinstance(step, (Put, Add)):
                _check_key(step.key)
    elif isinstance(operation, Batch):
        _check_all([inner.key for inner in operation.operations])
    elif isinstance(operation, Restore):
        _check_all([item.key for item in operation.records])
    elif isinstance(operation, StandbyWrite):
        if max(len(operation.key), len(operation.end)) > LONG_KEY_BYTES_MAX:
            raise DamagedRecord("entry has a range with a bound that is too long")
        _check_all(operation.part.keys() if isinstance(operation.part, Keys) else [])
    elif isinstance(operation, DeleteRange | ChangePin):
        if len(operation.start) > LONG_KEY_BYTES_MAX or len(operation.end) > LONG_KEY_BYTES_MAX:
            raise DamagedRecord("entry has a range with a bound that is too long")
    elif isinstance(operation, Prepare):
        if operation.txn is not None:
            _check_keys(operation.txn)
    elif not isinstance(operation, TWO_PHASE) and type(operation) is not CompactTo:
        _check_key(operation.key)


def _check_all(keys: list[bytes]) -> None:
    if keys:
        _check_key(min(keys, key=len))
        _check_key(max(keys, key=len))


def _check_key(key: bytes) -> None:
    if not 0 < len(key) <= LONG_KEY_BYTES_MAX:
        raise DamagedRecord(f"entry has an invalid key length: {len(key)} bytes")
