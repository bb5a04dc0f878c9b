"""Cluster views in one line, for tables: nodes are letters, the first voter leads."""

from dataclasses import replace

from kvstore.server.meta.settings import DEFAULTS, Thresholds
from kvstore.server.placement.model.observed import Health, NodeView, ShardView
from kvstore.server.placement.model.operators import Plan, StepKind
from kvstore.server.placement.model.view import View
from kvstore.server.placement.schedulers import schedulers_of

SHORT = {
    StepKind.ADD_LEARNER: "+",
    StepKind.PROMOTE: "^",
    StepKind.SWAP: "~",
    StepKind.REMOVE: "-",
    StepKind.TRANSFER: ">",
    StepKind.SPLIT: "/",
    StepKind.MERGE: "&",
}


def view_of(
    nodes: str,
    *,
    zones: str = "",
    hosts: str = "",
    down: str = "",
    lost: str = "",
    removed: str = "",
    draining: str = "",
    full: str = "",
    rules: Thresholds = DEFAULTS,
    factors: dict[int, int] | None = None,
) -> View:
    """`zones`, `hosts`: one letter per node. `down`: down for a second. `lost`: down for `dead_after_seconds`."""
    view = View(rules, factors)
    view.now = 10_000.0
    for number, node in enumerate(nodes):
        health = Health.REMOVED if node in removed else Health.DOWN if node in down + lost else Health.UP
        since = {True: view.now - 1.0, False: 0.0}[node in down]
        view.put_node(
            NodeView(
                id=node,
                name=node,
                zone=zones[number : number + 1],
                host=hosts[number : number + 1],
                health=health,
                down_since=view.now - rules.dead_after_seconds if node in lost else since,
                draining=node in draining,
                capacity_bytes=100 << 30,
                floor_bytes=1 << 30,
                used_bytes=(99 << 30) if node in full else 0,
            )
        )
    return view


def with_shards(view: View, *voters: str, learners: str = "", first: int = 2, **fields: object) -> View:
    for number, nodes in enumerate(voters, first):
        keyspace = 0 if number == 1 else 1
        shard = ShardView(id=number, keyspace=keyspace, version=1, conf=1, voters=tuple(nodes), leader=nodes[0])
        view.put_shard(replace(shard, learners=tuple(learners), **fields))  # type: ignore[arg-type]
    return view


def steps_text(plan: Plan | None) -> str:
    """A plan's steps: "+d ~d-a" = add a learner on d, swap it for a."""
    if plan is None:
        return ""
    return " ".join(
        SHORT[one.kind] + one.node + (f"-{one.other}" if one.other else "") + (str(one.target) if one.target else "")
        for one in plan.steps
    )


def plans(view: View, scheduler: object) -> list[Plan]:
    """Collect the scheduler's plans, starting each before requesting the next."""
    found = []
    for plan in scheduler(view):  # type: ignore[operator]
        view.begin(plan)
        found.append(plan)
    return found


def settle(view: View, scheduler: object) -> list[Plan]:
    """Run the scheduler and apply its plans until it produces no more."""
    done: list[Plan] = []
    while found := plans(view, scheduler):
        done += found
        assert len(done) < 1_000, "it does not end"
        for plan in found:
            shard = view.shards[plan.shard]
            view.put_shard(replace(shard, voters=plan.placement.nodes, leader=plan.placement.leader, learners=()))
            view.end(plan.shard)
    return done


def all_schedulers(view: View):
    """One round of the driver, as a single scheduler."""
    for scheduler in schedulers_of(view):
        yield from scheduler(view)
