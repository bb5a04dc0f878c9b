"""Large changes keep their history or are refused. test_history.py and test_past_scan.py check the reads of parts."""

import pytest

from kvstore.base.errors import Code
from kvstore.base.limits import KIB, MIB
from kvstore.base.position import Position
from kvstore.operations import (
    Batch,
    Delete,
    DeleteRange,
    Put,
    ReadChanges,
    TimedPut,
    Txn,
    encode,
)
from kvstore.operations.snapshots import ChangePin, PinCut
from kvstore.operations.two_phase import Attempt, Prepare, Resolve
from kvstore.server.state import change_limits, change_log, history
from kvstore.server.state.command import Maintain
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_0_5, Activate, Compact, Expire
from kvstore.storage.planes import TIMERS
from tests.server.state.large_revisions import KEYS, filled, old_value, replace_three_mib
from tests.server.state.machine import PREFIX, STAMP, codes, write

WIPE = Txn(0, [], [DeleteRange(0, b"cache/", b"cache0")], [])
ATTEMPT = Attempt(bytes(16), b"cache/000", STAMP, STAMP)


def test_a_large_revision_is_read_in_small_pages():
    machine, before = filled(900, 16 * KIB)
    machine.plain(WIPE)
    machine.reload()
    assert (old_value(machine, b"other", before), old_value(machine, KEYS[450], before)) == (b"old", bytes(16 * KIB))
    for start, end, keys, pages_max in [(b"", b"", [b"other", *KEYS], 20), (b"other", b"p", [b"other"], 2)]:
        position, seen = Position([(start, before)], end), []
        for _ in range(pages_max):
            (page,) = machine.state.read(1, [ReadChanges(0, start, position.pieces(), end, True)])
            assert len(encode([page])) < 2 * MIB
            for delta in page.deltas:
                seen += [one.key for one in delta.changes if position.at(one.key) < one.revision]
                position.advance(delta.start, delta.end, delta.upto, after=delta.after)
        assert (seen, page.more) == (keys, False)


def test_before_activation_it_drops_the_history():
    machine, before = filled(900, 16 * KIB, activated=False)
    machine.plain(WIPE)
    assert old_value(machine, b"other", before).code == Code.COMPACTED


@pytest.mark.medium
@pytest.mark.parametrize("etcd", [False, True])
@pytest.mark.parametrize(
    "build",
    [
        lambda keys: Batch(0, [Delete(0, key) for key in keys]),
        lambda keys: Batch(0, [Put(0, key, b"") for key in keys]),
        lambda keys: Txn(0, [], [Put(0, key, b"") for key in keys], []),
        lambda keys: Txn(0, [], [TimedPut(0, key, b"", 9_000) for key in keys], []),
        lambda keys: Txn(0, [], [Delete(0, key) for key in keys], []),
    ],
)
def test_one_revision_has_a_limit(build, etcd):
    fitting = 11 if etcd else 64
    machine, before = filled(fitting + 1, MIB, Settings(1, 10**9, 10**9, etcd=etcd))
    assert codes(machine.plain(build(KEYS[: fitting + 1]))) == [Code.TOO_LARGE]
    assert machine.state.revision == before + 1
    assert codes(machine.plain(build(KEYS[:fitting]))) == [None]
    assert old_value(machine, b"other", before) == b"old"


def test_a_prepare_is_refused_and_a_resolve_never(monkeypatch):
    monkeypatch.setattr(change_limits, "REPLACED_BYTES_MAX", 10 * KIB)
    monkeypatch.setattr(change_limits, "ENTRY_REPLACED_BYTES_MAX", 1)
    machine, before = filled(12, KIB)

    def prepare(count):
        txn = Txn(0, [], [Put(0, key, b"") for key in KEYS[:count]], [])
        return machine.plain(Prepare(0, b"", b"", ATTEMPT, txn))[0]

    assert change_limits.REPLACES_TOO_MUCH.message.encode() in encode([prepare(11)])
    assert change_limits.REPLACES_TOO_MUCH.message.encode() not in encode([prepare(10)])
    assert codes(machine.plain(Delete(0, KEYS[11]), Resolve(0, b"", b"", ATTEMPT, "then"))) == [None, None]
    assert machine.state.revision == before + 3


@pytest.mark.parametrize("session", [False, True])
def test_a_full_entry_refuses_further_writes(session, monkeypatch):
    monkeypatch.setattr(change_limits, "ENTRY_REPLACED_BYTES_MAX", 2 * KIB)
    monkeypatch.setattr(change_log, "PREVIOUS_BYTES_MAX", 2 * KIB)
    machine, before = filled(5, KIB)
    puts = [Put(seq, key, b"") for seq, key in enumerate(KEYS[:5])]
    assert codes((machine.do if session else machine.plain)(*puts)) == [None] * 3 + [Code.OVERLOADED] * 2
    assert old_value(machine, KEYS[2], before) == bytes(KIB)


def test_without_history_an_observer_does_not_change_results(monkeypatch):
    monkeypatch.setattr(change_limits, "ENTRY_REPLACED_BYTES_MAX", 1)
    machine, _ = filled(5, KIB, Settings(1, 0, 0))
    machine.state.observer = lambda delta: None
    assert codes(machine.plain(*[Delete(0, key) for key in KEYS[:5]])) == [None] * 5


def test_expiry_continues_in_a_later_entry(monkeypatch):
    monkeypatch.setattr(change_limits, "ENTRY_REPLACED_BYTES_MAX", 2 * KIB)
    machine, _ = filled(0, 0)
    machine.plain(*[TimedPut(0, key, bytes(KIB), 1) for key in KEYS[:5]])
    step = Expire(TIMERS, [(PREFIX + key, machine.state.timers.get(PREFIX + key).serial) for key in KEYS[:5]])
    for expired in (3, 2):
        machine.entry(Maintain.of(1, [step]))
        assert machine.state.expired == expired


@pytest.mark.parametrize("count", [40, 900], ids=["one block", "divided"])
def test_a_large_entry_counts_towards_the_size_limit_later(count):
    settings = Settings(1, 10**9, 256 * KIB)
    machine, before = filled(count, 16 * KIB, settings)
    machine.plain(WIPE)
    machine.entry(write(Put(0, b"other", b"newer"), session=b""), stamp=STAMP + 1)
    due = machine.state.history.due_at(settings)
    assert due == STAMP + history.GRACE_MS
    machine.entry(Maintain.of(1, [Compact()]), stamp=due - 1)
    assert (old_value(machine, b"other", before), old_value(machine, KEYS[0], before)) == (b"old", bytes(16 * KIB))
    machine.entry(Maintain.of(1, [Compact()]), stamp=due)
    assert machine.state.history.size < KIB
    assert old_value(machine, b"other", before + 2) == b"new"


def test_grace_has_a_limit_and_ends_on_a_full_disk(monkeypatch):
    monkeypatch.setattr(history, "PINNED_BYTES_MAX", 3 * MIB)
    machine, _ = filled(8, MIB, Settings(1, 10**9, MIB))
    for key in KEYS[:8]:
        machine.plain(Delete(0, key))
    assert 3 * MIB < machine.state.history.size <= 4 * MIB
    machine.entry(Maintain.of(1, [Compact(2_000, MIB)]))
    assert machine.state.history.size <= MIB


def test_large_writes_wait_for_a_snapshot_that_they_would_end(monkeypatch):
    monkeypatch.setattr(history, "PINNED_BYTES_MAX", 12 * MIB)
    machine, _ = filled(20, MIB, Settings(1, 0, 0))
    (pinned,) = machine.plain(ChangePin(0, b"", b"", 60_000, bytes(16), True))
    page = DeleteRange(0, b"cache/", b"cache0")
    assert codes(machine.plain(page, page, page)) == [None, None, Code.OVERLOADED]
    deletes = [Delete(0, key) for key in KEYS[8:11]]
    for large in (page, WIPE, Batch(0, deletes), Prepare(0, b"", b"", ATTEMPT, WIPE)):
        assert machine.plain(large) == [change_limits.PINS_FULL]
    assert codes(machine.plain(DeleteRange(0, b"", b"", 1), deletes[1], Put(0, b"other", b""))) == [None] * 3
    assert old_value(machine, KEYS[0], pinned) == bytes(MIB)
    machine.plain(ChangePin(0, b"", b"", 0, bytes(16)))
    assert codes(machine.plain(WIPE)) == [None]


def test_a_cut_yields_to_large_writes_from_the_activation_on(monkeypatch):
    monkeypatch.setattr(history, "PINNED_BYTES_MAX", 24 * MIB)
    machine, _ = filled(3, MIB, Settings(1, 0, 0))
    machine.plain(PinCut(0, b"", b"", 60_000, bytes(16), True))
    assert [replace_three_mib(machine) for _ in range(3)] == [None, None, Code.OVERLOADED]
    machine.entry(Maintain.of(1, [Activate(Settings(1, 0, 0), RULES_0_5)]))
    assert [replace_three_mib(machine) for _ in range(4)] == [None] * 4
    assert codes(machine.plain(ChangePin(0, b"", b"", 60_000, bytes(16)))) == [Code.COMPACTED]
    assert machine.state.history.size == 0


def test_a_snapshot_has_its_whole_allowance_and_outlives_an_older_cut(monkeypatch):
    monkeypatch.setattr(history, "PINNED_BYTES_MAX", 24 * MIB)
    machine, _ = filled(3, MIB, Settings(1, 0, 0))
    machine.entry(Maintain.of(1, [Activate(Settings(1, 0, 0), RULES_0_5)]))
    machine.plain(PinCut(0, b"", b"", 60_000, b"c" * 16, True))
    assert [replace_three_mib(machine) for _ in range(3)] == [None] * 3
    (pinned,) = machine.plain(ChangePin(0, b"", b"", 60_000, b"s" * 16, True))
    machine.plain(Put(0, b"other", b"newer"))
    assert [replace_three_mib(machine) for _ in range(3)] == [None, None, Code.OVERLOADED]
    assert [pin.id for pin in machine.state.history.pins] == [b"s" * 16]
    assert old_value(machine, b"other", pinned) == b"new"
