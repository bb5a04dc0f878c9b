"""A node's memory budget, and every size that follows from it.

The budget less BASE_BYTES is divided by the percentages below. Caches and queues stop at the limits in limits.py,
beyond which more would not help.

Invariant: the sizes depend on the budget alone, never on the machine. None of them decides a result in apply, so
           nodes with different budgets hold the same data.
Invariant: at BUDGET_BYTES_MIN, a request or stream reply of the largest size fits into its empty pool.
"""

from __future__ import annotations

from kvstore.base.limits import GIB, MIB

BUDGET_BYTES_MIN = 256 * MIB
BUDGET_BYTES_DEFAULT = 4 * GIB  # for an embedded node, and the most that `kvstore serve` chooses by itself
