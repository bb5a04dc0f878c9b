"""Bounds how far begun work (operations/begun_work.py) may enlarge a keyspace that is at its quota. No I/O.

A full keyspace must still be able to drain: a consumer has to claim a message before it can delete it. So each kind of
begun work has an *overdraft*, by which it may enlarge the keyspace beyond the quota. The node that collects the usage
must decide how much of each is used, and has two imperfect sources:

- The bytes that nodes have admitted for each kind (`drawn`). They overstate growth, since a claim replaces a key.
- The keyspace's measured size. It arrives seconds late, and does not say which writes have caused it.

So the collector charges a kind only for measured growth that its admitted bytes can account for. Growth is what exceeds
the highest size so far. Admitted bytes that no growth follows fade away.

For example, a keyspace reaches its quota of 100 MB. These reports follow closely, so nothing has faded.

    Size   Newly admitted   In use afterwards
    108    nothing          nothing              producers have overshot, and no kind is charged for that
    108    runs 5           nothing              not measured yet
    114    messages 50      runs 5, messages 1   the growth of 6 goes to the kinds in the order of WORK
    112    nothing          runs 3               what is deleted is available to every kind again

Invariant: a kind is charged no more than was admitted for it, however far ordinary writes have overshot the quota.
Invariant: each kind has an overdraft of its own, and a byte of growth is charged to at most one. A flood of signals or
           a leak of leases therefore stops neither workers nor consumers.
Invariant: a charge ends only when the keyspace shrinks, or when another process becomes the collector.
"""

import math
from collections.abc import Mapping

from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, MIB
from kvstore.operations.begun_work import WORK, Work, puts_of
from kvstore.operations.keys import Txn
from kvstore.server.quotas.tenant_usage import LEASE_BYTES, REPORT_SECONDS_MAX, Report, Usage

OVERDRAFT_FRACTION = 0.25  # of the quota, for each of four kinds: together they can double a keyspace
OVERDRAFT_BYTES_MIN = 16 * MIB  # a few dozen of the largest results, however small the quota
OVERDRAFT_LEASES = 10_000  # by number, since every replica keeps them in memory
FADE_SECONDS = 30.0  # admitted bytes fade over this time, far beyond the delay of a measurement
_DATA = tuple(work for work in WORK if work != "leases")


def overdraft_bytes(work: Work, quota: int) -> int:
    if work == "leases":
        return OVERDRAFT_LEASES * LEASE_BYTES
    return max(int(quota * OVERDRAFT_FRACTION), OVERDRAFT_BYTES_MIN)


def used_parts(usage: Usage, quota: int) -> dict[Work, float]:
    """How much of each overdraft is used: 1 or more means that the work is refused."""
    return {work: (usage.overdrawn or {}).get(work, 0) / overdraft_bytes(work, quota) for work in WORK}


def drawn_bytes(operation: object) -> int:
    """The most that a write of begun work adds to the usage."""
    if not isinstance(operation, Txn):
        return LEASE_BYTES
    return sum([KEYSPACE_PREFIX_BYTES + len(put.key) + len(put.value) for put in puts_of(operation)])


class _Account:
    """Divides the growth of one size among kinds of work, which are charged in the order given."""

    def __init__(self, kinds: tuple[Work, ...], size: int) -> None:
        self._size = self._peak = size
        self._unmeasured = dict.fromkeys(kinds, 0.0)  # admitted bytes that no growth has been charged to yet
        self._charged = dict.fromkeys(kinds, 0)

    def update(self, size: int | None, drawn: Mapping[str, int], seconds: float) -> dict[str, int]:
        """Returns the bytes in use of each overdraft. `size` is None while unknown. `seconds` have passed."""
        kept = math.exp(-seconds / FADE_SECONDS)  # or writes that added nothing could excuse any later growth
        self._size = self._size if size is None else size
        growth = max(0, self._size - self._peak)
        self._peak += growth
        for work, unmeasured in self._unmeasured.items():
            unmeasured = unmeasured * kept + drawn.get(work, 0)
            share = min(growth, int(unmeasured))
            growth -= share
            self._charged[work] += share
            self._unmeasured[work] = unmeasured - share
        freed = self._peak - self._size
        return {work: charged - freed for work, charged in self._charged.items() if charged > freed}


class Overdrafts:
    """The collector's accounts of the keyspaces that are at their quota."""

    def __init__(self) -> None:
        self._accounts: dict[int, tuple[_Account, _Account]] = {}
        self._updated_at = 0.0

    def update(self, report: Report, totals: Mapping[int, Usage], quotas: Mapping[int, int], now: float) -> None:
        """Enter the report, and set `overdrawn` in the totals."""
        seconds = now - self._updated_at
        known = self._accounts if seconds < REPORT_SECONDS_MAX else {}  # otherwise another node has collected
        self._accounts, self._updated_at = {}, now
        for keyspace, usage in totals.items():
            usage.overdrawn, quota = {}, quotas.get(keyspace, 0)
            is_full = usage.used_bytes >= quota or (keyspace in known and not usage.complete)
            if not (quota and is_full):
                continue
            leases = usage.leases * LEASE_BYTES
            sizes = usage.used_bytes - leases, leases
            accounts = known.get(keyspace) or (_Account(_DATA, sizes[0]), _Account(("leases",), sizes[1]))
            self._accounts[keyspace] = accounts
            drawn = report.drawn_by(keyspace)
            for account, size in zip(accounts, sizes, strict=True):
                usage.overdrawn |= account.update(size if usage.complete else None, drawn, seconds)
