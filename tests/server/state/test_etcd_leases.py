"""Leases and imports in the shard of an etcd keyspace."""

import pytest

from kvstore.base.limits import GIB, MIB, TTL_MS_MAX
from kvstore.operations import Failure, Item, Put, Restored
from kvstore.operations.imports import Import, ImportStep, TimedImport
from kvstore.operations.leases import (
    ForgetKeys,
    GrantLease,
    InspectLease,
    LeaseRevoked,
    LeaseTtl,
    RevokeLease,
    home_key,
)
from kvstore.server.state import leases
from kvstore.server.state.change_log import REVISION_BYTES_MAX
from kvstore.server.state.command import Maintain
from kvstore.server.state.history import Settings
from kvstore.server.state.lease_records import lease_id
from kvstore.server.state.maintenance import RULES_0_4, RULES_0_5, Activate, Configure, ExpireLeases
from kvstore.server.state.nested import CHANGE_BYTES
from tests.server.state.machine import PREFIX, Machine

REVISION = 50


def step(action, keys=(), *, lease=-7, value=b"v", source="source", grants=((-7, 500),), cursor=b""):
    records = [Item(key, value, 9, 3, 2) for key in keys]
    return Import(0, cursor, REVISION, records, ImportStep(action, source, [lease] * len(keys), list(grants)))


@pytest.fixture
def machine():
    machine = Machine()
    machine.entry(Maintain.of(1, [Configure(Settings(1, 10**9, GIB, long_keys=True, etcd=True))]))
    assert machine.plain(step("begin")) == [Restored(REVISION, b"")]
    return machine


def test_other_keyspaces_keep_their_limits():
    assert Machine().plain(GrantLease(0, -1, 5), GrantLease(0, 1, TTL_MS_MAX + 1)) == [leases.ETCD_ONLY] * 2
    assert isinstance(Machine().plain(step("begin"))[0], Failure)


def test_expiry_deletes_thousands_of_keys_at_one_revision(machine):
    machine.plain(step("copy", [b"%04d" % number for number in range(2_500)]), step("finish"))
    home = PREFIX + home_key(-7)
    assert lease_id(home) == -7
    machine.entry(Maintain.of(1, [ExpireLeases([(home, machine.state.leases.timers.get(home).serial)], 0)]))
    assert (machine.state.revision, machine.state.leases.has_keys) == (REVISION + 1, False)


@pytest.mark.parametrize(("rules", "is_done"), [(RULES_0_4, True), (RULES_0_5, False)])
def test_long_keys_are_deleted_in_smaller_revisions(machine, rules, is_done):
    machine.entry(Maintain.of(1, [Activate(machine.state.settings, rules)]))
    machine.plain(step("copy", [b"%02000d" % number for number in range(1_500)]), step("finish"))
    assert machine.plain(RevokeLease(0, -7)) == [LeaseRevoked(True, is_done, REVISION + 1)]
    machine.plain(ForgetKeys(0, -7, 0, [], True))
    assert not machine.state.leases.has_keys


@pytest.mark.parametrize(
    ("rules", "count", "steps"), [(RULES_0_4, 25, [20, 5]), (RULES_0_5, 20, [20]), (RULES_0_5, 25, [6, 6, 6, 6, 1])]
)
def test_a_lease_that_needs_several_revisions_takes_small_ones(machine, monkeypatch, rules, count, steps):
    monkeypatch.setattr(leases, "ETCD_REVISION_KEYS_MAX", 20)
    monkeypatch.setattr(leases, "ETCD_STEP_KEYS", 6)
    machine.entry(Maintain.of(1, [Activate(machine.state.settings, rules)]))
    keys = [b"%02d" % number for number in range(count)]
    machine.plain(step("copy", keys), step("finish"))
    for operation, deleted in zip([RevokeLease(0, -7), *[ForgetKeys(0, -7, 0, [], True)] * 9], steps, strict=False):
        assert machine.state.leases.most_deleted([Put(0, b"k", b""), operation]) == deleted
        machine.plain(operation)
        machine.reload()
        count -= deleted
        assert sum(machine.state.get(key) is not None for key in keys) == count
    assert (machine.state.revision, machine.state.leases.has_keys) == (REVISION + len(steps), False)


def test_a_lease_too_large_for_one_revision_keeps_the_history(machine):
    assert leases.ETCD_REVISION_BYTES_MAX + CHANGE_BYTES * leases.ETCD_REVISION_KEYS_MAX <= REVISION_BYTES_MAX
    machine.plain(step("copy", [b"%02d" % number for number in range(13)], value=bytes(MIB)))
    assert machine.plain(RevokeLease(0, -7)) == [LeaseRevoked(True, False, REVISION + 1)]
    assert machine.state.read(1, [InspectLease(0, -7, 100)])[0].keys == []
    assert machine.plain(ForgetKeys(0, -7, 0, [], True)) == [0]
    assert (machine.state.revision, machine.state.history.compacted_revision) == (REVISION + 2, REVISION)


def test_ttls_start_only_when_the_import_finishes(machine, monkeypatch):
    monkeypatch.setattr(leases, "LEASE_PAGE_MAX", 2)
    copy = step("copy", [b"a"], grants=[(-7, 500), (1, 600), (2, 700)])
    machine.plain(copy, copy)
    machine.reload()
    ttls = [LeaseTtl(0, lease) for lease in (-7, 1, 2)]
    assert machine.state.read(1, ttls) == [leases.HELD_MS] * 3
    before, first, after = machine.plain(step("resume"), step("finish"), step("resume"))
    assert (before, after.revision) == (Restored(REVISION, b"a"), 0)
    assert machine.plain(step("finish", cursor=first.end)) == [Restored(REVISION, b"")]
    assert machine.state.read(1, ttls) == [500, 600, 700]


def test_a_remaining_time_applies_once_and_is_at_most_the_ttl(machine):
    machine.plain(step("copy", [b"a"], grants=[(-7, 500), (1, 600), (2, 700)]))
    for remaining_ms in ([(-7, 100), (1, 9_000), (404, 1)], [(-7, 400)]):
        machine.plain(TimedImport(0, b"", REVISION, [], ImportStep("finish", "source"), remaining_ms))
    machine.reload()
    assert machine.plain(step("resume"), step("finish")) == [Restored(0, b"a"), Restored(REVISION, b"")]
    assert machine.state.read(1, [LeaseTtl(0, lease) for lease in (-7, 1, 2)]) == [100, 600, 700]


def test_an_import_mixes_with_nothing(machine):
    machine.plain(step("copy", [b"a"]))
    refused = machine.plain(
        step("begin"), step("copy", [b"b"], source="other"), step("copy", [b"b"], lease=8), step("copy", [b"c", b"b"])
    )
    assert machine.plain(Put(0, b"x", b"")) == [REVISION + 1]
    refused += machine.plain(step("copy", [b"b"]), step("resume"), step("finish"))
    assert {type(one) for one in refused} == {Failure}
    assert machine.state.get(b"b") is None
