"""Lets pools whose sizes add up to more than there is share one amount of memory.

A node rarely needs all its pools at once, so fixed parts would refuse work while most memory is idle. But adding up all
pools for every request is too slow. So each pool has a *limit*, which is its size less what it has `lent`, and admits
work below that limit without a look at the others. Only a pool that runs short has the account `settle`: it lowers each
other pool's limit to what that one holds plus its `floor`, and gives the rest to the pool that asked, up to its size.
The floor is free room, so a pool's next small request still fits after a neighbour has taken all it could.

For example, an account of 100 has a pool A of size 80 and a pool B of size 60, both with a floor of 10.

                          A holds   A's limit   B holds   B's limit
    At first                  0        10           0        10       each has lent all but its floor
    A asks for 70            70        80           0        10       B leaves it 90, which is more than its size
    B asks for 25            70        80           0        20       refused: A keeps 70 + 10
    A releases 50            20        80           0        20       a release changes no limit
    B asks for 25 again      20        30          25        60       A keeps 20 + 10

Invariant: what the pools have not lent adds up to at most the account's total.
Invariant: a pool never has less than its floor, and lending never takes the last `floor` bytes that it has free.
Invariant: what a pool holds without having asked counts in full. While that overdraws the account, no pool grows.
"""

from kvstore.server.resources.pool import Pool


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
