"""Lets pools whose sizes add up to more than there is share one amount of memory.

A pool that runs short takes what the others do not use, up to its size. They keep what they hold and, of their free
room, as much as their floor. Until it runs short, a pool admits work without a look at the others.

Invariant: what the pools have not lent adds up to at most the account's total.
Invariant: a pool never has less than its floor, and lending never takes the last `floor` bytes that it has free.
Invariant: what a pool holds without having asked counts in full. While that overdraws the account, no pool grows.
"""

from kvstore.base.pool import Pool


class Account:
    def __init__(self, total: int) -> None:
        self.total = total
        self._pools: list[Pool] = []

    def open(self, size: int, *, floor: int, reserve: int = 0) -> Pool:
        """The reserve is not part of the account."""
        pool = Pool(size, reserve=reserve)
        pool.lender, pool.floor, pool.lent = self, floor, size - floor
        self._pools.append(pool)
        assert floor <= size and sum(one.floor for one in self._pools) <= self.total
        return pool

    @property
    def used(self) -> int:
        return sum(pool.used for pool in self._pools)

    def left_for(self, pool: Pool) -> int:
        """What the others leave it, which may be more than its size."""
        taken = sum([max(one.used, _kept(one)) for one in self._pools if one is not pool])
        return max(self.total - taken, _kept(pool))

    def settle(self, pool: Pool) -> None:
        """Give the pool as much of its size as the others leave it."""
        left = self.left_for(pool)
        for one in self._pools:
            one.lent = one.total - _kept(one)
        pool.lent = max(0, pool.total - left)


def _kept(pool: Pool) -> int:
    return min(pool.total - pool.lent, pool.used + pool.floor)
