"""The pin of KeepHistory, which keeps changes that were made before it."""

from kvstore.base.errors import Code
from kvstore.base.limits import MIB
from kvstore.operations.snapshots import ChangePin, PinHistory, ScanAt
from kvstore.server.state import history
from kvstore.server.state.command import Maintain
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_0_5, Activate, Compact
from tests.server.state.large_revisions import filled, old_value, replace_three_mib
from tests.server.state.machine import STAMP, codes

PIN = bytes(16)
BRIEF = Settings(1, 1_000, MIB)


def pinned():
    machine, before = filled(3, MIB, BRIEF)
    machine.entry(Maintain.of(1, [Activate(BRIEF, RULES_0_5)]))
    machine.plain(PinHistory(0, b"", b"", 60_000, PIN, True))
    return machine, before


def test_it_keeps_earlier_changes_until_it_expires():
    machine, before = pinned()
    machine.entry(Maintain.of(1, [Compact()]), stamp=STAMP + 59_999)
    assert old_value(machine, b"other", before) == b"old"
    machine.entry(Maintain.of(1, [Compact()]), stamp=STAMP + 60_000)
    assert machine.state.history.size == 0


def test_it_neither_takes_notes_nor_stands_in_for_a_snapshot():
    machine, before = pinned()
    assert not any(pin.cut for pin in machine.state.history.pins)
    assert codes(machine.state.read(1, [ScanAt(0, b"o", b"p", revision=before, lifetimes=True)])) == [Code.COMPACTED]


def test_it_yields_to_large_writes(monkeypatch):
    monkeypatch.setattr(history, "PINNED_BYTES_MAX", 12 * MIB)
    machine, _ = pinned()
    assert [replace_three_mib(machine) for _ in range(4)] == [None] * 4
    assert codes(machine.plain(ChangePin(0, b"", b"", 60_000, PIN))) == [Code.COMPACTED]
