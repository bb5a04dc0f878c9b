"""Permanent golden blobs of each format keep existing disks, logs and snapshots readable.

A blob that no longer decodes to its value breaks upgrades. A value that encodes differently is a format change: raise
the FORMAT byte, keep the old decoder and add new blobs.
"""

import msgspec

from kvstore.base.shards import Replica, ReplicaRole, ShardDescriptor
from kvstore.base.time_corrections import Correction, Corrections
from kvstore.operations import (
    Batch,
    BatchDone,
    Cas,
    Compare,
    Delete,
    DeleteRange,
    Found,
    Get,
    Incr,
    Item,
    Mismatch,
    Mutation,
    Put,
    RangeDeleted,
    RangeIs,
    Restore,
    Restored,
    Result,
    SetTtl,
    TimedCas,
    TimedPut,
    TimedRestore,
    Txn,
    TxnDone,
    encode,
)
from kvstore.operations.etcd import Changed, NestedDone
from kvstore.operations.two_phase import Abort, Attempt, Decide, Forget, Prepare, Recall, Resolve
from kvstore.server.state.command import DecodedWrite, Maintain, Split, Write, decode_payload, encode_payload
from kvstore.server.state.deletion import Caller, Concurrent, Deletion, Sweep
from kvstore.server.state.history import History, Renumbered, Settings
from kvstore.server.state.maintenance import (
    Checkpoint,
    Compact,
    Configure,
    CorrectTime,
    DeleteMore,
    DeleteMoreWatched,
    Expire,
    TrimResults,
)
from kvstore.server.state.session import Answer, Session, encode_session
from kvstore.server.state.shard import ShardState
from kvstore.server.state.shard_meta import Absorbed, Merging, ShardMeta, StateLimits, decode_meta, encode_meta
from kvstore.server.state.timeline import Span
from kvstore.storage.planes import TIMERS, block_key, early_parts, part_key
from kvstore.storage.protocol import ShardImage
from raft.types import ConfState
from tests.server.state.fake_store import FakeStore
from tests.server.state.machine import PREFIX, Machine, write
from tests.server.state.sessions import decode_session

STAMP = 1_700_000_000_123
SESSION = bytes(range(16))
OPERATIONS: list[Mutation] = [
    Put(7, b"key", b"value"),
    Delete(8, b"key"),
    Cas(9, b"key", b"new", revision=5),
    Cas(10, b"key", None, revision=None, expected=b"old"),
    Batch(11, [Put(0, b"a", b"1"), Delete(0, b"b"), Cas(0, b"c", b"", revision=0), Get(0, b"d")]),
    DeleteRange(12, b"a", b"", limit=100),
]
DESCRIPTOR = ShardDescriptor(
    id=2,
    keyspace=1,
    start=b"\0\0\0\1",
    end=b"\0\0\0\2",
    version=3,
    conf=4,
    replicas=(Replica("0" * 32, 1), Replica("1" * 32, 9, ReplicaRole.LEARNER)),
)
META = ShardMeta(DESCRIPTOR, revision=1_234_567, stamp=STAMP, floor=STAMP - 600_000, limits=StateLimits())
ANSWERS: dict[int, Result] = {
    7: 41,
    8: 0,
    9: Mismatch(0, Found(b"value", 40, 3, 2)),
    10: Mismatch(0, None),
    11: BatchDone(42, [42, 0, 42, None, Found(b"x", 1, 1, 1)]),
    12: RangeDeleted(100, 43, b"k\0"),
}
CONF = ConfState((1, 2), learners=(9,), voters_outgoing=(1, 3), learners_next=(3,), auto_leave=True)

PAYLOAD_1 = bytes.fromhex(
    "0192cf0000018bcfe5687b92960103c410000102030405060708090a0b0c0d0e0f07cf0000018bcfe5649396940107c4036b"
    "6579c40576616c7565930208c4036b6579960309c4036b6579c4036e657705c096030ac4036b6579c0c0c4036f6c6493050b"
    "94940100c40161c40131930200c40162960300c40163c40000c0930400c4016495060cc40161c40064960103c40000009194"
    "0107c4036b6579c40576616c7565"
)
META_1 = bytes.fromhex(
    "0195970201c40400000001c4040000000203049293d920303030303030303030303030303030303030303030303030303030"
    "3030303030010193d92031313131313131313131313131313131313131313131313131313131313131310902ce0012d687cf"
    "0000018bcfe5687bcf0000018bcfdc40bb96ce000927c0cd1388ce00030d40ce01000000ce00800000ce00400000"
)
SESSION_1 = bytes.fromhex(
    "019507cf0000018bcfe56880960708090a0b0c960c0d0e0f10119629009303009501c40576616c7565280302930300c09304"
    "2a952a002ac09501c401780101019405642bc4026b00"
)


def golden_session() -> Session:
    session = Session(low=7)
    session.newest = STAMP + 5
    for seq, result in sorted(ANSWERS.items(), reverse=True):  # the order of the answers is not part of the state
        session.remember(seq, Answer(STAMP - seq, result))
    return session


def test_payload() -> None:
    operations = msgspec.Raw(encode(OPERATIONS))
    writes = [Write(3, SESSION, 7, STAMP - 1_000, operations), Write(3, b"", 0, 0, msgspec.Raw(encode(OPERATIONS[:1])))]
    assert encode_payload(STAMP, writes) == PAYLOAD_1
    payload = decode_payload(PAYLOAD_1)
    assert payload.stamp == STAMP
    first, second = payload.writes
    assert (first.version, first.session, first.low, first.issued_at) == (3, SESSION, 7, STAMP - 1_000)
    assert DecodedWrite.decode(first).operations == OPERATIONS
    assert (second.session, DecodedWrite.decode(second).operations) == (b"", OPERATIONS[:1])


def test_split() -> None:
    data = b"\x01\x92\xcf\x00\x00\x01\x8b\xcf\xe5h{\x91\x96\x02\x03\x09\xc4\x05\x00\x00\x00\x01m(\xcd\x13\x88"
    split = Split(version=3, conf=9, key=b"\0\0\0\1m", child=40, left_bytes=5_000)
    assert encode_payload(1_700_000_000_123, [split]) == data
    assert decode_payload(data).admin_command == split


def test_restore() -> None:
    data = bytes.fromhex(
        "0192cf0000018bcfe5687b91960103c400000091950807c4016bcd03e89295c4016bc4017607050395c4016cc400010101"
    )
    restore = Restore(7, b"k", 1_000, [Item(b"k", b"v", 7, 5, 3), Item(b"l", b"", 1, 1, 1)])
    assert encode_payload(STAMP, [Write(3, b"", 0, 0, msgspec.Raw(encode([restore])))]) == data
    (write,) = decode_payload(data).writes
    assert DecodedWrite.decode(write).operations == [restore]


def test_session_that_restored() -> None:
    data = bytes.fromhex("019500059105910091930712c4016d")
    session = Session(low=0)
    session.remember(5, Answer(5, Restored(18, b"m")))
    assert encode_session(session) == data
    assert decode_session(data).answers == session.answers


def test_meta() -> None:
    """Metadata encoded before `data_bytes` was added still decodes, with the default value."""
    assert decode_meta(META_1) == META
    assert encode_meta(META)[2:] == META_1[2:] + b"\x00"  # the array has one more field
    sized = msgspec.structs.replace(META, data_bytes=77)
    assert decode_meta(encode_meta(sized)) == sized


def test_session() -> None:
    assert encode_session(golden_session()) == SESSION_1
    session = decode_session(SESSION_1)
    assert (session.low, session.newest) == (7, STAMP + 5)
    assert session.answers == {seq: Answer(STAMP - seq, result) for seq, result in ANSWERS.items()}


def test_a_shard_loads_from_them() -> None:
    image = ShardImage(900, 12, ((1, 2), (9,), (1, 3), (3,), True), META_1)
    state = ShardState.load(2, image, {SESSION: SESSION_1}, FakeStore())
    assert (state.revision, state.stamp, state.floor) == (META.revision, META.stamp, META.floor)
    assert (state.applied_index, state.applied_term, state.conf_state) == (900, 12, CONF)
    assert state.answer_count == len(ANSWERS)
    assert state.image() == msgspec.structs.replace(image, meta=encode_meta(META), data_bytes=0)
    assert state.change().sessions == {}, "loading changes nothing"


def test_meta_with_merges() -> None:
    """A trailing field is encoded only if it or a later field is in use."""
    frozen = msgspec.structs.replace(META, merging=Merging(900, 12, 3, b"\0\0\0\1", 4, 5))
    both = msgspec.structs.replace(frozen, absorbed=(Absorbed(2, 7), Absorbed(3, 9)))
    assert encode_meta(frozen)[2:] == META_1[2:] + bytes.fromhex("0096cd03840c03c404000000010405")
    assert encode_meta(both)[2:] == encode_meta(frozen)[2:] + bytes.fromhex("92920207920309")
    over = msgspec.structs.replace(both, answers_over=5, answer_bytes_over=300)
    assert encode_meta(over)[2:] == encode_meta(both)[2:] + bytes.fromhex("05cd012c")
    for meta in (frozen, both, over, msgspec.structs.replace(META, absorbed=both.absorbed)):
        assert decode_meta(encode_meta(meta)) == meta


def test_history_and_timers() -> None:
    serial = STAMP * 1_000
    operations = [
        TimedPut(0, b"a", b"1", 10),
        TimedCas(0, b"b", b"2", 0, None, 20),
        Incr(0, b"c", -3, 30),
        SetTtl(0, b"b", 40),
        TimedRestore(0, b"", 1, [Item(b"b", b"", 1, 1, 1)], [50]),
    ]
    steps = [
        Compact(2_000),
        Expire(TIMERS, [(PREFIX + b"a", serial)]),
        Checkpoint(TIMERS, serial + 1, (Span(serial, serial + 1, -STAMP - 5, -7),)),
    ]
    commands = [
        Maintain.of(1, [Configure(Settings(3, 600_000, 1 << 20, True))]),
        write(*operations, session=b""),
        Maintain.of(1, steps),
    ]
    machine = Machine()
    machine.entry_of(entry := encode_payload(STAMP, commands))
    meta = machine.state.image().meta
    earlier_entry = (  # without Settings.etcd and History.compaction
        "0192cf0000018bcfe5687b93961201c40000009192019403ce000927c0ce00100000c3960101c40000ce000f424095950900c40161c4"
        "01310a970a00c40162c4013200c014950c00c40163fd1e940d00c4016228960b00c400019195c40162c4000101019132961201c40000"
        "00939302cd07d0009303c401f09192c4050000000161cf00060a24182020789404c401f0cf00060a24182020799194cf00060a24182020"
        "78cf00060a2418202079d3fffffe74301a9780f9"
    )
    earlier_meta = (
        "019d970201c40400000001c4040000000201019193a26e31010104cf0000018bcfe5687b0096ce000927c0cd1388ce00030d40ce0100"
        "0000ce00800000ce0040000000c09000009403ce000927c0ce00100000c3959192c40000c400919900040201c400c400cf0000018bcf"
        "e5687bcf0000018bcfe5687bccbbccbb9092cf00060a241820207b9294cf00060a2418202078cf00060a2418202079d3fffffe74301a97"
        "80f994cf00060a241820207acf00060a241820207bd3fffffe74301a978500"
    )
    settings = "9403ce000927c0ce00100000c3", "9503ce000927c0ce00100000c3c2"
    assert entry.hex() == earlier_entry.replace(*settings)
    assert meta.hex() == earlier_meta.replace(*settings).replace("c29591", "c29691").replace("ccbb90", "ccbb9000")
    assert decode_meta(bytes.fromhex(earlier_meta)) == decode_meta(meta)
    replayed = Machine()
    replayed.entry_of(bytes.fromhex(earlier_entry))
    assert replayed.state.image().meta == meta
    assert machine.store.get(TIMERS + PREFIX + b"b").value.hex() == ("00060a241820207b0000000000000028")
    assert machine.store.get(block_key(2, 3)).value.hex() == (
        "9394c40161019501c40131010101c094c40162029501c40132020201c094c40163039501c4022d33030301c0"
    )
    assert encode_meta(decode_meta(meta)) == meta


def test_transactions() -> None:
    first, second = Attempt(b"1" * 16, b"a", 1, 10**6), Attempt(b"2" * 16, None, 2, 10**6)
    txn = Txn(0, [Compare(b"a", "version", "<", 2), RangeIs(b"b", b"c", [])], [Put(0, b"a", b"1")], [Delete(0, b"a")])
    operations = [
        Prepare(0, b"", b"m", first, txn),
        Decide(1, b"a", first, "then", [(b"", b"")], TxnDone(None, [-1])),
        Resolve(0, b"m", b"", first, "then"),
        Abort(0, b"a", first),
        Forget(0, b"a", second.id),
        Recall(1, b"a"),
    ]
    machine = Machine()
    machine.plain(*operations, Prepare(0, b"", b"m", second, txn))
    machine.reload()
    assert encode(operations).hex() == (
        "96961700c400c4016d94c41031313131313131313131313131313131c4016101ce000f4240971600929501c40161a776657273696f6e"
        "a13c029402c40162c401639091940100c40161c4013191930200c4016100c3"
        "971801c4016194c410313131313131313131313131313131"
        "31c4016101ce000f4240a47468656e9192c400c400930cc091ff961a00c4016dc40094c41031313131313131313131313131313131c4"
        "016101ce000f4240a47468656e941900c4016194c41031313131313131313131313131313131c4016101ce000f4240941b00c40161c4"
        "1032323232323232323232323232323232931c01c40161"
    )
    assert machine.state.image().meta.hex() == (
        "019e970201c40400000001c4040000000201019193a26e31010101ce000f42400096ce000927c0cd1388ce00030d40ce01000000ce00"
        "800000ce0040000006c0900000c0c0c092919694c41032323232323232323232323232323232c002ce000f4240c400c4016d9493c401"
        "61c4026100c293c40162c40163c293c40161c4026100c393c40161c4026100c391940100c40161c4013191930200c40161919394c410"
        "31313131313131313131313131313131c4016101ce000f4240a47468656e9192c400c400"
    )
    assert machine.store.sessions(2)[first.id].hex() == (
        "019500ce000f42409201cf004e9b03474eda9c92000092930fa47468656ec393109193c400c4016d01c0"
    )


def test_a_large_delete() -> None:
    deletion = Deletion(
        9,
        Caller(b"1" * 16, 2, 10**6, b"f"),
        NestedDone(9, True, [Changed(9, 0), Changed(9, 1)]),
        (Sweep(b"c", b"d", 0),),
        (Put(0, b"e", b"1"),),
        (512, 0),
        True,
        (b"a",),
        b"b",
        600,
        9,
        1_000,
    )
    blob = bytes.fromhex(
        "9c0994c4103131313131313131313131313131313102ce000f4240c40166941b09c392941a090090941a0901909193c40163"
        "c401640091940100c40165c4013192cd020000c391c40161c40162cd025809cd03e8"
    )
    assert encode(deletion.stored()) == blob
    assert msgspec.msgpack.decode(blob, type=Deletion) == deletion
    assert bytes(Maintain.of(1, [DeleteMore()]).operations).hex() == "919115"
    assert bytes(Maintain.of(1, [DeleteMoreWatched()]).operations).hex() == "919118"
    concurrent = msgspec.structs.replace(deletion, concurrent=Concurrent((b"e",)))
    blob = b"\x9d" + blob[1:] + bytes.fromhex("9191c40165")
    assert (encode(concurrent.stored()), msgspec.msgpack.decode(blob, type=Deletion)) == (blob, concurrent)


def test_a_history_with_a_renumbered_revision() -> None:
    history = History(((b"", 1),), b"", since=5, renumbered=(Renumbered(2, 9, 7),))
    blob = bytes.fromhex("989192c40001c40090009000059193020907")
    assert (encode(history.stored()), msgspec.msgpack.decode(blob, type=History)) == (blob, history)
    assert part_key(*early_parts(2, 7)[::2], 1).hex() == "fe0000000000000002400000000000000700000001"


def test_a_correction_of_the_time() -> None:
    step = CorrectTime(Corrections((Correction(5, -2, 3),)), 6)
    assert bytes(Maintain.of(1, [step]).operations).hex() == "91931691919305fe0306"


def test_a_trim_of_stored_results() -> None:
    assert bytes(Maintain.of(1, [TrimResults(5, 6)]).operations).hex() == "9193170506"
