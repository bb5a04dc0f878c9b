"""A shard in the middle of a large delete."""

import pytest

from kvstore.base.limits import GIB
from kvstore.operations import Failure, ReadChanges
from kvstore.operations.etcd import Remove, Update
from kvstore.server.state import large_delete, nested
from kvstore.server.state.command import Maintain
from kvstore.server.state.deletion import DELETING
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_0_4, Activate, DeleteMore
from tests.server.state.etcd_shard import configured, read, txn

SETTINGS = Settings(2, 1 << 40, GIB, True, True)
MORE = Maintain.of(1, [DeleteMore()])
DOOMED = [b"k%02d" % number for number in range(20)]
WIPE = txn(Remove(b"k", b"l"), seq=1)


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(nested, "SPREAD_KEYS", 2)
    monkeypatch.setattr(large_delete, "STEP_KEYS", 4)


def activated(machine=None, settings=SETTINGS):
    machine = configured(machine)
    machine.entry(Maintain.of(1, [Activate(settings, RULES_0_4)]))
    return machine


def filled(settings=SETTINGS, lease=0):
    machine = activated(settings=settings)
    machine.plain(txn(*[Update(key, b"old", lease) for key in (b"a", *DOOMED)]))
    return machine


def halfway(machine):
    assert machine.do(WIPE) == [DELETING]
    machine.entry(MORE)
    machine.entry(MORE)
    return machine


def complete(machine):
    for _ in range(100):
        machine.entry(MORE)
    assert machine.state.deletion is None
    assert not machine.state.locks.parts


def changes_after(machine, revision):
    page = read(machine, ReadChanges(0, b"", [(b"", revision)], b"", True))
    return page if isinstance(page, Failure) else [one for delta in page.deltas for one in delta.changes]
