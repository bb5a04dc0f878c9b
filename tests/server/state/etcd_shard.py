"""An etcd keyspace under test, with shorthand for its transactions and reads."""

from msgspec.structs import replace

from kvstore.base.limits import GIB, Limits
from kvstore.operations import decode_reads, encode
from kvstore.operations.etcd import NestedTxn, Range, Ranged
from kvstore.operations.etcd_selection import select
from kvstore.operations.leases import GrantLease
from kvstore.server.state.command import Maintain
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import Configure
from tests.server.state.etcd_model import LEASES
from tests.server.state.machine import Machine

ALL = Range(0, b"", b"")


def configured(machine=None, *, etcd=True):
    machine = machine or Machine()
    machine.entry(Maintain.of(1, [Configure(Settings(1, 1 << 40, GIB, True, etcd))]))
    machine.plain(*[GrantLease(0, lease, 60_000, "alice") for lease in LEASES])
    return machine


def txn(*steps, seq=0, owner=""):
    return NestedTxn(seq, [], list(steps), [], owner)


def read(machine, operation):
    return machine.state.read(1, decode_reads(encode([operation]), Limits()))[0]


def read_all_parts(machine, whole):
    request, items, count, more = replace(whole, keys_only=whole.keys_only and whole.sort != "value"), [], 0, False
    for _ in range(1_000):
        part = read(machine, request)
        items, count, more = items + part.items, count + part.count, more or part.more
        if part.cursor is None:
            items, cut = select(whole, items)
            return Ranged(part.revision, items, count, more or cut)
        request.start = part.cursor
    raise AssertionError("the cursor does not advance")


ETCD = Settings(1, 10**9, 10**9, long_keys=True, etcd=True)
