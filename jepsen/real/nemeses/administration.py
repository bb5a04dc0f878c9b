"""Administrative operations under load, permanent node loss and placement driver crashes."""

import asyncio
import random
from typing import Any

from jepsen.checker.cover import bound
from jepsen.real.cluster import Cluster, until
from jepsen.real.nemeses.base import VOTERS, WHOLE_SECONDS_MAX, Attack, Nemesis

META_SHARD = 1
LOOK_SECONDS = 0.2
LOOKS_MAX = 15
NODES_MAX = 7
SHARDS_MAX = 24
MERGE_PATH = "/v1/shards/{id}/merge"
MERGE_SECONDS_MAX = 20.0  # a merge may first have to move one shard's replicas
CHANGE_SECONDS_MAX = 10.0
DEAD_AFTER_SECONDS = 3.0
"""Shortened from the production default of minutes."""
NEWCOMER = "a newcomer"
"""Placeholder for the joining node, whose name is not known in advance."""


def history_details(status: int, *what: object) -> list[object] | None:
    """Return the action and its status (0 if unknown) for the history, or None if it was rejected."""
    return [*what, status] if status < 400 else None


class Transfer(Nemesis):
    name = "transfer"
    seconds = (0.0, 0.0)

    async def inject(self) -> object:
        rows = [row for row in await self.cluster.shards() if row["leader"] is not None]
        if not rows:
            return None
        row = self.rng.choice(rows)
        targets = [one["node"] for one in row["replicas"] if one["role"] == "voter" and one["node"] != row["leader"]]
        if not targets or not self.cluster.running:
            return None
        target = self.rng.choice(targets)
        through = self.rng.choice(self.cluster.running)
        status, _ = await self.cluster.ask(
            through, f"/v1/shards/{row['id']}/transfer", method="POST", body={"node": target}
        )
        return history_details(status, row["id"], target)


class Move(Nemesis):
    """Moves a replica to a node that holds no replica of that shard."""

    name = "move"
    seconds = (0.0, 0.0)

    async def inject(self) -> object:
        async with self.attack.moving() as may:
            return await self._move() if may else None

    async def _move(self) -> object:
        rows = of_users(await self.cluster.shards())
        free = [(row, name) for row in rows for name in self.cluster.running if name not in _nodes(row)]
        if not free:
            return None
        row, newcomer = self.rng.choice(free)
        leaver = self.rng.choice(sorted(_nodes(row)))
        status = await move(self.cluster, row["id"], leaver, newcomer)
        return history_details(status, row["id"], leaver, newcomer)


async def move(cluster: Cluster, shard: int, leaver: str, newcomer: str) -> int:
    """Move a replica and return the last status. A leader transfers leadership before it is removed."""
    path = f"/v1/shards/{shard}/replicas"
    status, _ = await cluster.ask(newcomer, path, method="POST", body={"node": newcomer}, seconds=CHANGE_SECONDS_MAX)
    for _ in range(LOOKS_MAX if status == 200 else 0):
        status, _ = await cluster.ask(newcomer, f"{path}/{leaver}", method="DELETE", seconds=CHANGE_SECONDS_MAX)
        if status == 200:
            break
        await asyncio.sleep(LOOK_SECONDS)
    return status


class Membership(Nemesis):
    """A node joins, and later one that is not needed for a quorum is removed permanently."""

    name = "membership"
    seconds = (4.0, 10.0)

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._joined: str | None = None

    async def inject(self) -> object:
        """Removing the node loses its replicas, so no other data loss is allowed while it is a member."""
        if len(self.cluster.names) >= NODES_MAX or not self.attack.lose_new(NEWCOMER):
            return None
        self._joined = await self.cluster.join()
        return self._joined

    async def heal(self) -> None:
        """Remove the node; its replicas are rebuilt elsewhere."""
        joined, self._joined = self._joined, None
        if joined is None:
            return
        await self.cluster.retire(joined)
        await self.cluster.remove_member(joined)
        self.cluster.forget(joined)
        await self.attack.regain([NEWCOMER])


class Split(Nemesis):
    """Splits a shard, either at a key that clients use or in the middle of its data."""

    name = "split"
    seconds = (0.0, 0.0)

    async def inject(self) -> object:
        rows = of_users(await self.cluster.shards())
        if not 0 < len(rows) < SHARDS_MAX or not self.cluster.running:
            return None
        places = cuts(rows, keys_to_cut_at(self.rng) + self.cluster.split_keys)
        if not places or self.rng.random() < 0.3:
            return await self._split(self.rng.choice(rows)["id"], {})
        shard, key = self.rng.choice(places)
        return await self._split(shard, {"at": key})

    async def _split(self, shard: int, body: dict[str, str]) -> list[object] | None:
        through = self.rng.choice(self.cluster.running)
        status, _ = await self.cluster.ask(through, f"/v1/shards/{shard}/split", method="POST", body=body)
        return history_details(status, shard, body.get("at"))


class Merge(Split):
    """Merges adjacent shards, preferring those on the same nodes. A single shard is split first."""

    name = "merge"

    async def store_lacks(self) -> str | None:
        for name in self.cluster.running:
            status, document = await self.cluster.ask(name, "/openapi.json")
            if status == 200:
                return None if MERGE_PATH in document["paths"] else "this cluster does not support shard merges"
        return "no node reported its supported operations"

    async def inject(self) -> object:
        rows = await self.cluster.shards()
        pairs = neighbours(rows) or neighbours(rows, apart=True)
        if not pairs:
            await super().inject()
            pairs = await self._halves()
        if not pairs or not self.cluster.running:
            return None
        shard, other = self.rng.choice(pairs)
        return await self._merge(shard, other)

    async def _merge(self, shard: int, other: int) -> list[object] | None:
        through = self.rng.choice(self.cluster.running)
        path = MERGE_PATH.replace("{id}", str(shard))
        status, answer = await self.cluster.ask(through, path, method="POST", body={}, seconds=MERGE_SECONDS_MAX)
        if status == 200 and answer["absorbed"] != other:
            other = answer["absorbed"]  # a concurrent split or merge changed the neighbour
        return history_details(status, shard, other)

    async def _halves(self) -> list[tuple[int, int]]:
        """Wait for the two halves of the latest split to be reported."""
        for _ in range(LOOKS_MAX):
            pairs = neighbours(await self.cluster.shards())
            if pairs:
                return pairs
            await asyncio.sleep(LOOK_SECONDS)
        return []


def of_users(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [row for row in rows if row["keyspace"] != "_system"]


async def split_at(cluster: Cluster, key: str) -> None:
    """Make `key` the start of a shard. Raises ClusterError."""

    async def done() -> bool:
        rows = [row for row in await cluster.shards() if row["keyspace"] == "default"]
        for shard, _ in cuts(rows, [key]):
            await cluster.ask(cluster.running[0], f"/v1/shards/{shard}/split", method="POST", body={"at": key})
        return any(bound(row, "start") == key.encode() for row in rows)

    await until(done, seconds=WHOLE_SECONDS_MAX, what=f"a shard starts at {key}")


def keys_to_cut_at(rng: random.Random) -> list[str]:
    """Return split keys that divide the workloads' data."""
    number = rng.randrange(1 << 32)
    return [
        f"register/{number:08x}",
        f"register-rest/{number:08x}",
        f"register-sync/{number:08x}",
        f"scan/{number % 100_000:06d}",
        "counter/",
        "set/",
        "stale/2",
        "idempotence/3",
        f"ttl/{number % 100:02d}",
        f"{{watch-{number % 7 + 1}}}",
    ]


def cuts(rows: list[dict[str, Any]], keys: list[str]) -> list[tuple[int, str]]:
    """Return (shard id, key) for each key that lies strictly inside a shard's range."""
    return [
        (row["id"], key)
        for row in rows
        for key in keys
        if bound(row, "start") < key.encode() and (not bound(row, "end") or key.encode() < bound(row, "end"))
    ]


def neighbours(rows: list[dict[str, Any]], *, apart: bool = False) -> list[tuple[int, int]]:
    """Return adjacent shards without learners, on the same nodes unless `apart`."""

    def place(row: dict[str, Any], which: str) -> tuple[object, ...]:
        return row["keyspace"], bound(row, which), None if apart else _nodes(row)

    users = [row for row in of_users(rows) if not any(one.get("role") == "learner" for one in row["replicas"])]
    begins = {place(row, "start"): row["id"] for row in users}
    ends = [(row["id"], place(row, "end")) for row in users if bound(row, "end")]
    return [(shard, begins[end]) for shard, end in ends if end in begins]


def _nodes(row: dict[str, Any]) -> frozenset[str]:
    return frozenset(replica["node"] for replica in row["replicas"])


class Drain(Nemesis):
    """A node gives up its leaderships and replicas where others can take them, and is then undrained."""

    name = "drain"
    seconds = (3.0, 10.0)

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._drained: str | None = None

    async def inject(self) -> object:
        name = self.rng.choice(self.cluster.names)
        if await self._ask(name, "POST"):
            self._drained = name
        return self._drained

    async def heal(self) -> None:
        drained, self._drained = self._drained, None
        if drained is not None and drained in self.cluster.names:
            await self._ask(drained, "DELETE")

    async def _ask(self, name: str, method: str) -> bool:
        """Try each node and return whether one succeeded."""
        for through in self.cluster.running * 5:
            status, _ = await self.cluster.ask(through, f"/v1/members/{name}/drain", method=method)
            if status in (200, 404):
                return status == 200
        return False


class LoseNode(Nemesis):
    """Kills a node permanently, waits for automatic repair, then removes it and adds a replacement."""

    name = "lose-node"
    seconds = (0.0, 0.0)
    takes_nodes = True

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._lost: str | None = None

    async def inject(self) -> object:
        cluster = self.cluster
        if len(cluster.running) <= VOTERS or not await self._set_dead_after(DEAD_AFTER_SECONDS):
            return None
        holders = {name for row in of_users(await cluster.shards()) for name in _nodes(row)}
        for name in self.attack.lose(sorted(holders)):
            self._lost = name
            await cluster.retire(name)
        return self._lost

    async def heal(self) -> None:
        lost, self._lost = self._lost, None
        if lost is None:
            return
        await until(
            lambda: self._replaced(lost), seconds=WHOLE_SECONDS_MAX, what=f"the replicas of {lost} are replaced"
        )
        await self.cluster.remove_member(lost)
        self.cluster.forget(lost)
        await self.cluster.join()
        await self.attack.regain([lost])
        await until(lambda: self._set_dead_after(None), seconds=WHOLE_SECONDS_MAX, what="a setting is changed")

    async def _replaced(self, lost: str) -> bool:
        """The meta group may have no spare node until the replacement joins."""
        rows = of_users(await self.cluster.shards())
        return bool(rows) and not any(lost in _nodes(row) for row in rows)

    async def _set_dead_after(self, seconds: float | None) -> bool:
        """None restores the original setting."""
        change = {"dead_after_seconds": seconds}
        for through in self.cluster.running:
            status, _ = await self.cluster.ask(through, "/v1/settings", method="PATCH", body=change)
            if status == 200:
                return True
        return False


class KillPlacement(Nemesis):
    """SIGKILL of the node that leads the meta group."""

    name = "kill-placement"
    takes_nodes = True
    alone = True

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._down: str | None = None

    async def inject(self) -> object:
        leader = await self._leader()
        if leader is None or self.attack.busy:
            return None
        self._down = leader
        self.attack.busy.add(leader)
        await self.cluster.kill(leader)
        return leader

    async def _leader(self) -> str | None:
        """Wait for a meta leader; an election may be in progress."""
        for _ in range(LOOKS_MAX):
            leader = await self.cluster.leader(META_SHARD)
            if leader is not None:
                return leader
            await asyncio.sleep(LOOK_SECONDS)
        return None

    async def heal(self) -> None:
        down, self._down = self._down, None
        if down is not None:
            await self.cluster.start(down)
            self.attack.release([down])
