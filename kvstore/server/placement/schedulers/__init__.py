"""The schedulers: pure functions from the view to plans, one per module. Read repair first.

A scheduler is a generator. The caller starts each plan (`View.begin`) before requesting the next, so every decision
accounts for the previous ones. It stops when there is nothing to do or a concurrency limit is reached.

    repair      fixes lost, missing and surplus replicas and interrupted additions, in the meta group too
    drain       moves leaders, then replicas, off draining nodes; `make_room` moves replicas off filling disks
    spread      separates replicas across zones and hosts
    split       splits large or busy shards
    scatter     spreads selected shards over all nodes, on request
    merge       merges small, idle neighbours
    replicas    balances replica counts, then bytes
    leaders     balances leader counts
    load        separates hot shards
    regroup     moves shards onto few sets of nodes

Invariant: schedulers run in this order, and none undoes another's move, so placement converges.

To add one, list it in ESSENTIAL or BALANCING, and give it a `Kind` (model/operators) and a row in
docs/internals/schedulers.md, each at its place in the order. leaders.py shows how to build plans and when to stop. A
new fact about a node is a field of `NodeView` (model/observed), which driver.py fills.

The order alone does not keep the invariant: a balancer moves back whatever yours has moved away. So state the rule
where every scheduler asks:

- For leaders, that is `View.may_lead`, if the node should lead no shard at all: it then drops out of all balancing of
  leaders. A preference among one shard's voters needs a check in leaders, load, scatter and `moves.successor`.
- For replicas, it is `veto` (model/filters). Repair and drain obey `FILTERS` too, so those are only for places that are
  unsafe. A preference is a late reason in `veto` that `repair_target` overrides, as ABOVE_MARK is.

A veto governs only where replicas arrive. Balancers still move them off the node, and `View.shares` still counts it.
An optional move must pass `keeps_spread`, which `best_target` does not check. A failed plan makes `View.rests` true
only if its kind is in URGENT.

Add its condition to tests/server/placement/test_all_schedulers.py, which fails if the moves never end. Include hot
shards, a node on probation, and a lost node whose only replacement is one that your rule avoids. An exception in a
scheduler stops the node.
"""

from collections.abc import Callable, Iterator

from kvstore.server.placement.model.operators import Plan
from kvstore.server.placement.model.view import View
from kvstore.server.placement.schedulers.drain import drain, make_room
from kvstore.server.placement.schedulers.leaders import balance_leaders
from kvstore.server.placement.schedulers.load import balance_load
from kvstore.server.placement.schedulers.merge import merge
from kvstore.server.placement.schedulers.regroup import regroup
from kvstore.server.placement.schedulers.repair import repair
from kvstore.server.placement.schedulers.replicas import balance_bytes, balance_replicas
from kvstore.server.placement.schedulers.scatter import scatter
from kvstore.server.placement.schedulers.split import split
from kvstore.server.placement.schedulers.spread import spread

Scheduler = Callable[[View], Iterator[Plan]]

ESSENTIAL: tuple[Scheduler, ...] = (repair, drain, make_room, spread, split, scatter)
"""Always enabled."""
BALANCING: tuple[Scheduler, ...] = (merge, balance_replicas, balance_bytes, balance_leaders, balance_load, regroup)
"""Enabled by the `rebalance` setting."""


def schedulers_of(view: View) -> tuple[Scheduler, ...]:
    return (*ESSENTIAL, *BALANCING) if view.thresholds.rebalance else ESSENTIAL
