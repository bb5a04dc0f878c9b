"""Checks the `archive` workload.

    drain  returns Drained, as an array

A stored cut is compared with two things that share no code with increments: a scan of its snapshot, and what the
clients wrote. The second is needed because both scans and increments learn past TTLs from a shard's history.
Times come from the harness's clock, which no fault affects.
"""

from collections.abc import Iterator, Sequence
from itertools import zip_longest

import msgspec

from jepsen.checker.history import History
from jepsen.workloads.base import Complaint, results
from jepsen.workloads.cross_shard import SLOTS

ACCOUNT = "/account"
BALANCE = 100
COMPARED_MIN = 3
LABEL_ERROR_SECONDS = 0.1  # labels that would be equal are a millisecond apart


class Row(msgspec.Struct, array_like=True):
    key: str
    value: str
    mod_revision: int
    create_revision: int
    version: int
    has_ttl: bool
    lease: int


class Cut(msgspec.Struct, array_like=True):
    number: int
    kind: str
    sent: float  # the request for its snapshot
    received: float
    rows: list[Row]  # from the archive
    leases: list[int]
    snapshot: list[Row] | None  # None if it was lost before it could be scanned


class Write(msgspec.Struct, array_like=True):
    """A put, or with `value` None a change of the TTL. Those that definitely had no effect are left out."""

    key: str
    value: str | None
    has_ttl: bool
    lease: int
    sent: float
    received: float | None = None  # None if the outcome is unknown


class Grant(msgspec.Struct, array_like=True):
    lease: int
    received: float
    safe_until: float  # it can have neither expired nor been revoked before
    revoked: float | None = None


class Label(msgspec.Struct, array_like=True):
    """A cut's Unix time, and the bounds that follow from all the times that nodes had reported until it was stored."""

    number: int
    time: float
    earliest: float
    latest: float


class Requested(msgspec.Struct, array_like=True):
    """What a restore found when a cut on request had returned. The cut's times are those of the request."""

    marker: str  # a key that was written just before, and is never deleted
    cut: Cut


class Drained(msgspec.Struct, array_like=True):
    cuts: list[Cut]
    writes: list[Write]
    leases: list[Grant]
    problems: list[str]
    labels: list[Label] = []
    requested: list[Requested] = []
    counts: list[tuple[str, int]] = []  # for the report


def drains(history: History) -> list[Drained]:
    return [msgspec.convert(output, Drained) for _, output in results(history, "drain")]


def check_archive(history: History) -> Iterator[Complaint]:
    operations = [one for one, _ in results(history, "drain")]
    if not operations:
        yield Complaint("the archive was not read", [])
    for drained in drains(history):
        yield from (Complaint(text, operations) for text in violations(drained))


def violations(drained: Drained) -> Iterator[str]:
    by_key: dict[str, list[Write]] = {}
    for write in drained.writes:
        by_key.setdefault(write.key, []).append(write)
    for cut in drained.cuts:
        found = (*_total(cut), *_differences(cut), *_unexplained(cut, by_key), *_wrong_leases(cut, drained.leases))
        yield from (f"cut {cut.number} ({cut.kind}) {text}" for text in found[:1])
    for request in drained.requested:
        found = (*_lacking(request), *_unexplained(request.cut, by_key), *_wrong_leases(request.cut, drained.leases))
        yield from (f"after a cut on request, cut {request.cut.number} {text}" for text in found[:1])
    for label in drained.labels:
        if not label.earliest - LABEL_ERROR_SECONDS <= label.time <= label.latest + LABEL_ERROR_SECONDS:
            times = f"from {label.earliest:.3f} to {label.latest:.3f}"
            yield f"cut {label.number} has the time {label.time:.3f}, but the cluster's was {times}"
    yield from drained.problems
    if (compared := sum(cut.snapshot is not None for cut in drained.cuts)) < COMPARED_MIN:
        yield f"only {compared} cuts could be compared with their snapshots"


def _lacking(request: Requested) -> Iterator[str]:
    if all(row.key != request.marker for row in request.cut.rows):
        yield f"lacks {request.marker}, which was written before"


def _total(cut: Cut) -> Iterator[str]:
    balances = [int(row.value) for row in cut.rows if row.key.endswith(ACCOUNT)]
    if (len(balances), sum(balances)) != (SLOTS, SLOTS * BALANCE):
        yield f"has {len(balances)} accounts that sum to {sum(balances)}"


def _differences(cut: Cut) -> Iterator[str]:
    if cut.snapshot is not None:
        for stored, scanned in zip_longest(cut.rows, cut.snapshot):
            if stored != scanned:
                yield f"has {stored} where its snapshot has {scanned}"


def _unexplained(cut: Cut, by_key: dict[str, list[Write]]) -> Iterator[str]:
    """A key's value, and its TTL or lease, must each come from a write that can have been the last."""
    for row in cut.rows:
        if row.key.endswith(ACCOUNT):
            continue
        writes = by_key.get(row.key, [])
        if row.value not in [one.value for one in _latest(cut, [one for one in writes if one.value is not None])]:
            yield f"has {row}, which was not its value then"
        lifetimes = [(one.has_ttl, one.lease) for one in _latest(cut, writes) if one.value in (None, row.value)]
        if (row.has_ttl, row.lease) not in lifetimes:
            yield f"has {row}, which was not its TTL or lease then"


def _latest(cut: Cut, writes: Sequence[Write]) -> list[Write]:
    done = [one.sent for one in writes if one.received is not None and one.received < cut.sent]
    last = max(done, default=float("-inf"))
    return [one for one in writes if one.sent <= cut.received and (one.received is None or one.received >= last)]


def _wrong_leases(cut: Cut, grants: Sequence[Grant]) -> Iterator[str]:
    for grant in grants:
        if grant.lease not in cut.leases and grant.received < cut.sent and cut.received < grant.safe_until:
            yield f"lacks the live lease {grant.lease}"
        if grant.lease in cut.leases and grant.revoked is not None and grant.revoked < cut.sent:
            yield f"has the revoked lease {grant.lease}"
