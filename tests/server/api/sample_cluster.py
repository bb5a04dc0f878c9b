"""A fake cluster for the dashboard, without Raft: nodes in zones, shards with load, operators and events.

Its state depends only on the seed and on a test's use of `kill`, `split` and `draining`.
"""

import random
from typing import Any

from msgspec.structs import replace

from kvstore import __version__
from kvstore.base.documents import Event
from kvstore.base.errors import Unavailable
from kvstore.base.limits import Limits
from kvstore.base.shards import Route
from kvstore.base.verdict import Absent, Routed, judge
from kvstore.server.admin.monitoring.event_log import Kind, Level
from tests.cli.sample_documents import replica, status
from tests.server.api.fake_admin import FakeAdmin
from tests.server.api.fake_router import FakeRouter

BOUNDS = [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0]
WORDS = (
    "account",
    "basket",
    "device",
    "event",
    "invoice",
    "job",
    "lease",
    "order",
    "session",
    "tenant",
    "user",
    "vote",
)
GIB = 1 << 30


class SampleCluster:
    """The cluster state that the router and admin fakes below report."""

    def __init__(self, *, nodes: int = 5, shards: int = 64, seed: int = 1) -> None:
        self.rng = random.Random(seed)
        self.names = [f"n{number}" for number in range(1, nodes + 1)]
        self.down: set[str] = set()
        self.draining: set[str] = set()
        self.states: dict[str, str] = {}
        self.clocks: dict[str, int] = {}  # ms ahead
        self.disks: dict[str, dict[str, Any]] = {}  # in the format of DiskReport.summary
        self.behind: set[str] = set()  # nodes that follow no leader of a user's shard
        self.keyspaces = {"default": 1}
        self.version = 1
        self.looks = 0
        self.totals = dict.fromkeys(self.names, (0, 0))
        self.commits = {name: [0] * (len(BOUNDS) + 1) for name in self.names}
        self.routes = [self._route(number, shards) for number in range(shards)]
        self.sizes = {route.id: int(64 * (1 << 20) * self.rng.uniform(0.2, 1.0)) for route in self.routes}
        self.loads = {route.id: self._load() for route in self.routes}
        self.events: list[Event] = []
        self.operators: list[dict[str, Any]] = []

    def _route(self, number: int, shards: int) -> Route:
        def cut(at: int) -> bytes:
            word, rest = divmod(at * len(WORDS), shards)
            return f"{WORDS[word]}/{rest * 9_999 // shards:04d}".encode() if 0 < at < shards else b""

        start = self.rng.randrange(len(self.names))
        on = [self.names[(start + step) % len(self.names)] for step in range(min(3, len(self.names)))]
        return self._placed(Route(number + 2, 1, cut(number), cut(number + 1), 4, 7, 6, None, None), on, on[0])

    def _placed(self, route: Route, on: list[str], leader: str | None) -> Route:
        replicas = tuple((name, address_of(name), 1) for name in on)
        address = address_of(leader) if leader else None
        return Route(
            route.id, 1, route.start, route.end, route.version, route.conf, route.term + 1, leader, address, replicas
        )

    def _load(self) -> tuple[int, int]:
        heat = self.rng.paretovariate(0.9) * 20
        return (0, 0) if heat < 24 else (int(min(heat, 9_000) * 0.7), int(min(heat, 9_000) * 0.3))

    # -- what a test changes ---------------------------------------------------------------------------------------

    def log_event(self, kind: Kind, level: Level, text: str, *, shards: tuple[int, ...] = (), ago_ms: int = 0) -> None:
        event = Event(
            number=len(self.events) + 1,
            at_ms=wall_ms() - ago_ms,
            kind=kind,
            level=level,
            text=text,
            node="",
            shards=list(shards[:8]),
            count=len(shards),
        )
        self.events.append(event)

    def kill(self, name: str, *, heal: bool = True) -> None:
        """Mark the node as down. If `heal` is set, its shards get new leaders immediately."""
        self.down.add(name)
        led = tuple(route.id for route in self.routes if route.leader == name)
        self.routes = [self._without(route, name, heal=heal) for route in self.routes]
        self.version += 1
        if heal:
            self.log_event(Kind.LEADER, Level.INFO, f"{self.names[0]} leads {len(led)} shards after {name}", shards=led)
        else:
            self.log_event(
                Kind.LEADERLESS, Level.BAD, f"{len(led)} shards have no leader; the last was {name}", shards=led
            )

    def divide_into_keyspaces(self) -> None:
        """Make each shard a keyspace."""
        numbered = list(enumerate(self.routes, 1))
        self.keyspaces = {"default" if number == 1 else f"shop{number}": number for number, _ in numbered}
        self.routes = [replace(route, keyspace=number, start=b"", end=b"") for number, route in numbered]
        self.version += 1

    def _without(self, route: Route, name: str, *, heal: bool) -> Route:
        on = [one for one, _, _ in route.replicas]
        if route.leader != name:
            return route
        return self._placed(route, on, next(one for one in on if one != name) if heal else None)

    # -- the answers -----------------------------------------------------------------------------------------------

    def members(self) -> list[dict[str, Any]]:
        return [
            {
                "name": name,
                "node_id": name,
                "address": address_of(name),
                "state": self.states.get(name, "alive"),
                "incarnation": 3_000_000,
                "labels": {"zone": "abc"[number % 3]},
                "version": __version__,
                "round_trip_ms": 0.31 + number / 10 if number else None,
                "state_age_ms": 93_784_000,
                "heard_age_ms": 412,
            }
            for number, name in enumerate(self.names)
        ]

    def status(self, name: str) -> dict[str, Any]:
        """The meta group is on every node, and the first that is up leads it."""
        meta_leader = next(one for one in self.names if one not in self.down)
        held = [self._replica(name, 1, meta_leader, self.names)]
        placed = [(route, [one for one, _, _ in route.replicas]) for route in self.routes]
        held += [self._replica(name, route.id, route.leader, voters) for route, voters in placed if name in voters]
        fields: dict[str, Any] = {}
        if disk := self.disks.get(name):
            fields["disk"] = disk | {"findings": [{"detail": ""} | one for one in disk["findings"]]}
        return status(*held, name=name, node_id=name, **fields)

    def _replica(self, name: str, shard: int, leader: str | None, voters: list[str]) -> dict[str, Any]:
        if name != leader:
            return replica(shard, leader=leader, following=leader is not None)
        paces = {one: "behind" if one in self.behind and shard != 1 else "following" for one in voters if one != name}
        peers = [
            {"node": one, "node_id": one, "replica_id": 1, "voter": True, "pace": pace} for one, pace in paces.items()
        ]
        return replica(shard, leader=leader, following=True, role="leader", peers=peers)

    def verdict(self) -> dict[str, Any]:
        routes = {route.id: Routed(route.leader, [one for one, _, _ in route.replicas]) for route in self.routes}
        statuses = [self.status(name) for name in self.names if name not in self.down]
        return judge(statuses, [Absent(name) for name in self.down], routes)

    def pulses(self) -> dict[str, dict[str, Any] | None]:
        self.looks += 1
        return {name: None if name in self.down else self._pulse(name) for name in self.names}

    def _pulse(self, name: str) -> dict[str, Any]:
        led = [(route.id, *self.loads[route.id]) for route in self.routes if route.leader == name]
        swing = self.rng.uniform(0.9, 1.1)
        reads, writes = self.totals[name]
        reads += int(sum(one for _, one, _ in led) * swing)
        writes += int(sum(other for _, _, other in led) * swing)
        self.totals[name] = reads, writes
        for number, count in ((4, 40), (5, 300), (6, 60), (7, self.rng.randrange(9)), (8, self.rng.randrange(2))):
            self.commits[name][number] += count
        fsync = [0, 0, 50 * self.looks, 9 * self.looks, self.looks // 3, *[0] * (len(BOUNDS) - 4)]
        return {
            "boot": name,
            "at_ms": self.looks * 1_000,
            "clock_ms": self.clocks.get(name, 0),
            "uptime_ms": 93_784_000 + self.looks * 1_000,
            "version": __version__,
            "reads": reads,
            "writes": writes,
            "loads": led,
            "leaders": len(led),
            "replicas": 0,
            "commit": list(self.commits[name]),
            "fsync": fsync,
            "stall": [self.looks] + [0] * len(BOUNDS),
            "bounds": BOUNDS,
            "failed": [],
            "damaged": [],
            "disk": self.disks.get(name),
            "disk_full": False,
        }

    def census(self) -> dict[str, Any]:
        ids = [route.id for route in self.routes]
        return {
            "driver": self.names[1 % len(self.names)],
            "ready": True,
            "nodes": {
                name: {
                    "draining": name in self.draining,
                    "disk_full": False,
                    "capacity_bytes": 200 * GIB,
                    "used_bytes": (37 + 29 * number % 140) * GIB,
                }
                for number, name in enumerate(self.names)
            },
            "shards": {
                "id": ids,
                "data_bytes": [self.sizes[one] for one in ids],
                "reads": [self.loads[one][0] for one in ids],
                "writes": [self.loads[one][1] for one in ids],
            },
            "operators": self.operators,
        }


class SampleRouter(FakeRouter):
    def __init__(self, cluster: SampleCluster) -> None:
        super().__init__(limits=Limits())
        self.cluster = cluster

    def routes(self) -> tuple[int, dict[str, int], list[Route]]:
        return self.cluster.version, self.cluster.keyspaces, self.cluster.routes


class SampleAdmin(FakeAdmin):
    def __init__(self, cluster: SampleCluster) -> None:
        super().__init__()
        self.cluster = cluster
        self.observation.take_pulses = cluster.pulses

        async def census() -> dict[str, Any]:
            return cluster.census()

        self.observation.census = census  # type: ignore[method-assign]
        self.observation.recorded = cluster.events

    async def members(self, *, seconds: float | None = None) -> list[dict[str, Any]]:
        return self.cluster.members()

    def status(self) -> dict[str, Any]:
        return self.cluster.status("n1")

    async def member_report(self, name: str, path: str, address: str = "") -> Any:
        if name in self.cluster.down:
            raise Unavailable(f"no answer from {address_of(name)}")
        return self.cluster.status(name)


def address_of(name: str) -> str:
    return f"10.0.0.{name[1:]}:7001"


def wall_ms() -> int:
    import time

    return time.time_ns() // 1_000_000


def operator(
    number: int, kind: str, shard: int, reason: str, state: str, *steps: tuple[str, str, bool]
) -> dict[str, Any]:
    """Return an operator in the format of GET /v1/operators."""
    return {
        "id": number,
        "kind": kind,
        "shard": shard,
        "reason": reason,
        "state": state,
        "error": "",
        "seconds": 2.5,
        "age_seconds": 4.0 if state == "running" else 60.0 + 7 * number,
        "steps": [{"kind": step, "node": node, "done": done} for step, node, done in steps],
        "history": [],
    }


def busy(cluster: SampleCluster) -> SampleCluster:
    """Add past events and work in progress to the cluster."""
    minute = 60_000
    cluster.log_event(Kind.MEMBER, Level.GOOD, "n5 has joined", ago_ms=14 * minute)
    for number in range(6):
        shard = 10 + number
        cluster.log_event(
            Kind.REPLICAS,
            Level.INFO,
            f"shard {shard}: a replica moved from n2 to n5",
            shards=(shard,),
            ago_ms=13 * minute - number * 21_000,
        )
    cluster.log_event(
        Kind.SPLIT,
        Level.INFO,
        "shard 7 was split at 'device/4821', the other half is shard 41",
        shards=(7, 41),
        ago_ms=8 * minute,
    )
    cluster.log_event(
        Kind.SPLIT,
        Level.INFO,
        "shard 12 was split at 'order/0770', the other half is shard 42",
        shards=(12, 42),
        ago_ms=7 * minute,
    )
    cluster.log_event(Kind.MEMBER, Level.WARNING, "n3 is suspected: it does not answer probes", ago_ms=5 * minute)
    cluster.log_event(
        Kind.LEADER, Level.INFO, "n4 leads 12 shards after n3", shards=tuple(range(5, 17)), ago_ms=5 * minute - 900
    )
    cluster.log_event(Kind.MEMBER, Level.GOOD, "n3 is alive again", ago_ms=4 * minute)
    cluster.log_event(Kind.LEADER, Level.INFO, "n3 leads shard 9 after n4", shards=(9,), ago_ms=2 * minute)
    share, mean = "n5 has 11 replicas of its share of 38", "n1 does 9,120 operations a second, the mean is 6,450"
    cluster.operators[:] = [
        operator(31, "balance replicas", 22, share, "running", ("add learner", "n5", True), ("swap", "n5", False)),
        operator(30, "balance leaders", 9, "n4 leads 19 shards, n3 leads 8", "running", ("transfer", "n3", False)),
        operator(29, "split by size", 12, "64.3 MiB, and 64.0 MiB is the most", "done", ("split", "", True)),
        operator(28, "balance load", 17, mean, "done", ("transfer", "n2", True)),
        operator(27, "repair", 40, "a learner was left behind", "cancelled", ("remove", "n2", False)),
    ]
    return cluster
