"""Leases in one shard's state machine."""

import random

import pytest

from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.limits import Limits
from kvstore.operations import (
    Cas,
    Delete,
    DeleteRange,
    GetTtl,
    Incr,
    LeasedPut,
    Put,
    SetTtl,
    TimedPut,
    Txn,
    decode_mutations,
    decode_reads,
    encode,
)
from kvstore.operations.leases import (
    DeleteLeased,
    ForgetKeys,
    GrantLease,
    InspectLease,
    KeyLease,
    LeaseRevoked,
    ListLeases,
    RenewLease,
    RevokeLease,
    ScopedOwner,
    home_key,
)
from kvstore.operations.two_phase import Attempt, Prepare, Resolve
from kvstore.server.state import lease_scopes
from kvstore.server.state.command import Maintain, Split
from kvstore.server.state.key_groups import group_of
from kvstore.server.state.lease_records import parse_entry
from kvstore.server.state.leases import GRACES_MAX, LEASE_NOT_FOUND, NOT_OWNER, OUTSIDE_GRANTS, TOO_MANY_KEYS
from kvstore.server.state.maintenance import Expire, ExpireLeases
from tests.server.state.commands import ID, attach
from tests.server.state.machine import PREFIX, STAMP, Machine, descriptor, write

HOME = PREFIX + home_key(ID)


def read(machine, operation):
    return machine.state.read(1, [operation])[0]


def expiry(machine, grace_ms=0):
    return Maintain.of(1, [ExpireLeases([(HOME, machine.state.leases.timers.get(HOME).serial)], grace_ms)])


def prepare(machine, txn):
    """Return the operation that commits it."""
    attempt = Attempt(b"%16d" % machine.state.applied_index, b"z", 1, STAMP)
    assert machine.plain(Prepare(0, b"", b"m", attempt, txn))[0].failed is None
    return Resolve(0, b"", b"m", attempt, "then")


def stored(machine):
    return machine.store.scan(PREFIX, b"\xfe", limit=1_000, bytes_max=1 << 20)[0]


@pytest.fixture
def machine():
    machine = Machine(shard=descriptor(end=b"m"))
    assert machine.plain(GrantLease(0, ID, 500, "ann"), GrantLease(0, ID, 900)) == [500, 0]
    return machine


def test_every_home_key_names_a_key_group():
    assert all(group_of(home_key(lease)) == home_key(lease) for lease in range(1, 200))


def test_revocation_deletes_at_one_revision_and_leaves_nothing(machine):
    machine.plain(attach(b"a"), attach(b"c", b"b"))
    machine.reload()
    assert machine.plain(RevokeLease(0, ID), RevokeLease(0, ID), RenewLease(0, ID), attach(b"a")) == [
        LeaseRevoked(True, True, 3), LeaseRevoked(False, True, 0), 0, LEASE_NOT_FOUND,
    ]  # fmt: skip
    assert (stored(machine), machine.state.leases.has_keys) == ([], False)


@pytest.mark.parametrize("seed", range(5))
def test_attachments_match_a_model(machine, seed):
    rng, model = random.Random(seed), {}
    for _ in range(300):
        key, lease = bytes([rng.choice(b"abcde")]), rng.randint(1, 3)
        machine.plain(GrantLease(0, lease, 500))
        rest = {one: held for one, held in model.items() if one != key}
        detached = model | {key: 0} if key in model else model
        current = machine.state.get(key)
        operation, model = rng.choice(
            [
                *[(attach(key, lease=lease), model | {key: lease})] * 6,
                (Put(0, key, b"1"), model | {key: 0}),
                (TimedPut(0, key, b"1", 5), model | {key: 0}),
                (Cas(0, key, b"1", current.mod_revision if current else 0), model | {key: 0}),
                (SetTtl(0, key, rng.choice((0, 5))), detached),
                (Incr(0, key, 1), {key: 0} | model),
                (Delete(0, key), rest),
                (DeleteRange(0, key, key + b"\0"), rest),
                (RevokeLease(0, lease), {one: held for one, held in model.items() if held != lease}),
            ]
        )
        machine.plain(operation)
        ttls = {one: read(machine, GetTtl(0, one)) for one in (b"a", b"b", b"c", b"d", b"e")}
        assert {one: getattr(ttl, "lease", 0) for one, ttl in ttls.items() if ttl is not None} == model
        if info := read(machine, InspectLease(0, lease, 10)):
            assert (set(info.keys), info.unverified) == ({one for one in model if model[one] == lease}, [])


def test_a_renewal_defeats_an_expiry_that_was_already_proposed(machine):
    step = expiry(machine)
    machine.plain(attach(b"a"), RenewLease(0, ID))
    machine.entry(step)
    assert machine.state.get(b"a")
    machine.entry(expiry(machine))
    assert not stored(machine)


def test_grace_periods_are_limited_between_renewals(machine):
    for _ in range(2):
        assert machine.plain(RenewLease(0, ID)) == [500]
        for _ in range(GRACES_MAX):
            machine.entry(expiry(machine, 100))
            machine.reload()
    machine.entry(expiry(machine, 100))
    assert not stored(machine)


def test_an_ended_lease_waits_for_a_prepared_attachment(machine):
    commit, sweep = prepare(machine, attach(b"a")), ForgetKeys(0, ID, 0, [], True)
    assert machine.plain(RevokeLease(0, ID), sweep, attach(b"b")) == [LeaseRevoked(True, False, 0), 1, LEASE_NOT_FOUND]
    assert machine.plain(commit, sweep)[1] == 0
    assert (stored(machine), machine.state.revision) == ([], 2)


@pytest.mark.parametrize("limit", [1, 2, 10])
def test_keys_that_a_prepared_transaction_attaches_or_detaches_are_unverified(machine, limit):
    """The transaction may have been acknowledged by another shard."""

    def listed(owner=""):
        keys, unverified, cursor = [], [], b""
        while cursor is not None:
            page = read(machine, InspectLease(0, ID, limit, cursor, owner))
            assert len(page.keys + page.unverified) <= limit
            keys, unverified, cursor = keys + page.keys, unverified + page.unverified, page.cursor
        return sorted(keys), sorted(unverified)

    remote = prepare(machine, attach(b"x", b"y"))
    assert listed() == ([], [b"x", b"y"])
    machine.plain(attach(b"a", b"b"))
    local = prepare(machine, Txn(0, [], [Put(0, b"b", b""), LeasedPut(0, b"c", b"", ID)]))
    assert listed() == ([b"a"], [b"b", b"c", b"x", b"y"])
    assert listed(ScopedOwner("ann", (b"a", b"b", b"x"))) == ([b"a"], [b"b", b"x"])
    machine.plain(remote, local)
    assert listed()[0] == [b"a", b"c"]


def test_a_snapshot_lock_delays_deletion_but_not_renewal(machine):
    machine.plain(attach(b"a", b"b"))
    release = prepare(machine, None)
    assert machine.plain(RenewLease(0, ID)) == [500]
    machine.entry(expiry(machine))
    assert machine.plain(DeleteLeased(0, b"a", ID, 1))[0].reason == "locked"
    assert machine.state.revision == 1
    machine.plain(release, ForgetKeys(0, ID, 0, [], True))
    assert (stored(machine), machine.state.revision) == ([], 2)


def test_a_late_sweep_spares_keys_that_were_attached_again(machine):
    machine.plain(prepare(machine, attach(b"a", b"z")))
    late = ForgetKeys(0, ID, read(machine, InspectLease(0, ID)).serial, [b"z"]), DeleteLeased(0, b"a", ID, 1)
    machine.plain(prepare(machine, attach(b"a", b"z")), *late)
    info = read(machine, InspectLease(0, ID, 10))
    assert (info.keys, info.unverified, read(machine, GetTtl(0, b"a"))) == ([b"a"], [b"z"], KeyLease(ID, 2))


def test_only_the_owner_uses_a_lease(machine):
    operations = RenewLease(0, ID, "bob"), RevokeLease(0, ID, "bob"), attach(b"a", owner="bob")
    assert [*machine.plain(*operations), read(machine, InspectLease(0, ID, owner="bob"))] == [NOT_OWNER] * 4
    assert [len(read(machine, ListLeases(0, owner=name)).leases) for name in ("ann", "bob", "")] == [1, 0, 1]


def test_the_key_limit_still_allows_rewrites(machine, monkeypatch):
    monkeypatch.setattr("kvstore.server.state.leases.LEASE_KEYS_MAX", 2)
    _, third, rewrite = machine.plain(attach(b"a", b"b"), attach(b"c"), attach(b"a"))
    assert (third, rewrite.results) == (TOO_MANY_KEYS, [2])


def test_a_failed_entry_restores_the_leases(machine):
    machine.plain(attach(b"a"))
    before = machine.dump()
    changes = write(RevokeLease(0, ID), GrantLease(0, 8, 5), session=b"")
    with pytest.raises(AssertionError):
        machine.entry(changes, Maintain.of(1, [Expire(b"no such plane", [])]))
    assert machine.dump() == before


def test_the_half_without_attached_keys_stops_looking_for_them(machine):
    machine.plain(attach(b"k"))
    state = machine.state
    child = state.apply_split(state.applied_index + 1, 1, STAMP, Split(1, 1, PREFIX + b"f", 9, 0))
    machine.do(Put(1, b"a", b""), version=2)
    assert (state.leases.has_keys, child.leases.holds(ID, PREFIX + b"k")) == (False, True)


def test_random_operations_are_refused_or_executed():
    rng, machine, executed = random.Random(0), Machine(), 0
    numbers, texts = (0, 1, 1, 2, -1, 1_001, (1 << 63) - 1, 1 << 63), (b"", b"a", b"\xff" * 20, bytes(5_000))
    for _ in range(300):
        lease, number, text = rng.choice(numbers), rng.choice(numbers), rng.choice(texts)
        reads = [InspectLease(0, lease, number, text), ListLeases(0, text, number)]
        writes = [GrantLease(0, lease, number), RevokeLease(0, lease), attach(text, lease=lease)]
        for one in (*reads, *writes, ForgetKeys(0, lease, number, [text]), DeleteLeased(0, text, lease, number)):
            try:
                (decode_reads if one in reads else decode_mutations)(encode([one]), Limits())
            except Invalid, TooLarge:
                continue
            executed += len(machine.state.read(1, [one]) if one in reads else machine.plain(one))
    assert 300 < executed < 1_800


def test_the_stored_format_is_stable(machine):
    machine.plain(attach(b"a"))
    assert home_key(ID) == b"7{lease:0000000000000007}"
    assert [(key[0], len(key), record.value.hex()) for key, record in stored(machine)[1:]] == [
        (0xF3, 30, "9707cd01f4a3616e6ec2010000"),
        (0xF3, 46, "000000003b9aca0261"),
        (0xF4, 30, "000000003b9aca0000000000000001f4"),
        (0xF5, 6, "00000000000000070000000000000001"),
    ]


@pytest.mark.parametrize("owner", ["", "ann"])
@pytest.mark.parametrize("count", [1, 1_100])
def test_a_lease_needs_grants_on_all_its_keys(owner, count):
    machine, ann = Machine(), ScopedOwner("ann", (b"a/", b"c/"))
    machine.plain(GrantLease(0, ID, 5_000, owner), attach(b"c/k", owner=ann))
    for number in range(count):
        assert machine.plain(attach(b"a/%d" % number, owner=ann))[0].failed is None
    machine.plain(attach(b"b/k"))
    for _ in range(2):  # with the count in memory, then without
        writes = RenewLease(0, ID, ann), RevokeLease(0, ID, ann), attach(b"a/new", owner=ann)
        assert [*machine.plain(*writes), read(machine, InspectLease(0, ID, 10, owner=ann))] == [OUTSIDE_GRANTS] * 4
        assert read(machine, ListLeases(0, owner=ann)).leases == []
        assert read(machine, InspectLease(0, ID, owner=ann)).keys == []
        machine.reload()
    assert machine.plain(RenewLease(0, ID, ann), RenewLease(0, ID, ScopedOwner("ann", (b"a/", b"b/", b"c/")))) == [
        OUTSIDE_GRANTS,
        5_000,
    ]
    machine.plain(Put(0, b"b/k", b"detached"))
    assert machine.plain(RenewLease(0, ID, ann)) == [5_000]
    assert len(read(machine, ListLeases(0, owner=ann)).leases) == 1
    assert machine.plain(RevokeLease(0, ID, ann))[0].found


def test_a_scoped_listing_ends_its_page_early_and_misses_no_lease(monkeypatch):
    monkeypatch.setattr("kvstore.server.state.lease_reads.PAGE_KEYS_MAX", 2)
    machine, pages, cursor = Machine(), [], b""
    for lease in range(1, 7):
        machine.plain(GrantLease(0, lease, 5_000), attach(b"%c/%d" % (b"ab"[lease % 2], lease), lease=lease))
    while cursor is not None:
        page = read(machine, ListLeases(0, cursor, owner=ScopedOwner("ann", (b"a/",))))
        pages.append([one.lease for one in page.leases])
        cursor = page.cursor
    assert pages == [[2], [4], [6]]


def test_refusing_a_stranger_does_not_read_a_long_key_list(monkeypatch):
    machine, parsed = Machine(), []
    machine.plain(GrantLease(0, ID, 5_000), attach(*[b"b/%d" % number for number in range(100)]))
    monkeypatch.setattr(lease_scopes, "parse_entry", lambda record: parsed.append(record) or parse_entry(record))
    assert machine.plain(RenewLease(0, ID, ScopedOwner("ann", (b"a/",)))) == [OUTSIDE_GRANTS]
    assert len(parsed) == lease_scopes.KEPT_KEYS_MIN
    for _ in range(3):  # the holder's first renewal reads it, and later ones do not
        assert machine.plain(RenewLease(0, ID, ScopedOwner("bob", (b"b/",)))) == [5_000]
    assert len(parsed) == 2 * lease_scopes.KEPT_KEYS_MIN + 100
