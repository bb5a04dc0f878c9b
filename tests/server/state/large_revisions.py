"""A shard whose writes replace megabytes at one revision."""

from kvstore.base.limits import MIB
from kvstore.operations import Batch, GetAt, Put
from kvstore.server.state.command import Maintain
from kvstore.server.state.maintenance import RULES_0_4, Activate, Configure
from tests.server.state.histories import AMPLE
from tests.server.state.machine import Machine, codes

KEYS = [b"cache/%03d" % number for number in range(900)]


def filled(count, size, settings=AMPLE, *, activated=True):
    """A shard whose history starts after the keys were written, with one change of another key."""
    machine = Machine()
    machine.plain(*[Put(0, key, bytes(size)) for key in KEYS[:count]], Put(0, b"other", b"old"))
    machine.entry(Maintain.of(1, [Activate(settings, RULES_0_4) if activated else Configure(settings)]))
    before = machine.state.revision
    machine.plain(Put(0, b"other", b"new"))
    return machine, before


def old_value(machine, key, revision):
    while isinstance(found := machine.state.read(1, [GetAt(0, key, revision)])[0], int):
        revision = found
    return getattr(found, "value", found)


def replace_three_mib(machine):
    return codes(machine.plain(Batch(0, [Put(0, key, bytes(MIB)) for key in KEYS[:3]])))[0]
