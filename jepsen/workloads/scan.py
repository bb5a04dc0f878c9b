"""Scans concurrent with puts, range deletes and shard changes.

A scan must return each key that existed throughout it exactly once, in order, and no deleted key.
"""

import random
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from jepsen.checker.history import NEVER, History, Operation, Outcome, Value
from jepsen.workloads.base import Complaint, Judgement, Workload
from jepsen.workloads.recorder import Answer, Op
from kvstore.client import Client

PREFIX = "scan/"
KEYS_AT_ONCE = 3_000
"""Number of keys drawn per batch. A later batch may repeat keys of an earlier one."""
NUMBERS = range(1, 100_000)
WIDTH_MAX = 30_000
"""Maximum width of a deleted range. Most ranges span several shards but leave enough keys to scan."""
IN_FLIGHT_SECONDS_MAX = 60.0
"""How long a delete may linger in a connection, or in a partitioned or paused node, after its client gave up.

It cannot remove a key that is put later than that: a log that lacks the delete at the put will never contain it.
"""


class Scan(Workload):
    """Puts, range deletes and paginated full scans, forward and reverse. About 200 keys exist at a time."""

    name = "scan"
    promise = "free of missing, duplicate and deleted keys"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._fresh = rng.sample(NUMBERS, KEYS_AT_ONCE)

    def next(self) -> Op:
        chance = self.rng.random()
        if chance < 0.03:
            start = self.rng.choice(NUMBERS)
            return Op("delete", None, [start, min(start + self.rng.randint(1, WIDTH_MAX), NUMBERS.stop)])
        if chance < 0.9:
            self._fresh = self._fresh or self.rng.sample(NUMBERS, KEYS_AT_ONCE)
            return Op("put", None, self._fresh.pop())
        return Op("scan", None, self.rng.choice(("forward", "reverse")))

    async def apply(self, client: Client, op: Op) -> Answer:
        if op.f == "put":
            await client.put(name_of(op.value), "x")
            return op.value
        if op.f == "delete":
            start, end = op.value
            await client.delete_range(name_of(start), name_of(end))
            return op.value
        page = self.rng.choice((7, 50, 1_000))
        reverse = op.value == "reverse"
        found = client.scan(prefix=PREFIX, page_keys=page, reverse=reverse)
        return [int(item.key[len(PREFIX) :]) async for item in found]

    def final(self) -> Sequence[Op]:
        return [Op("scan", None, "forward"), Op("scan", None, "reverse")]

    def judge(self, history: History) -> Judgement:
        """Check each scan against the puts and deletes.

        A key must be present if its put returned before the scan began, unless a delete may have removed it by then. It
        must be absent if its put had not begun, or if it was deleted after its put returned.
        """
        done = [one for one in history.operations if one.outcome is not Outcome.FAILED]
        deletes = [one for one in done if one.f == "delete"]
        lives: dict[Value, list[Life]] = {}
        for put in (one for one in done if one.f == "put"):
            lives.setdefault(put.input, []).append(Life.of(put, deletes))
        coming = sorted((life for of_key in lives.values() for life in of_key), key=lambda life: -life.put.ret)
        there: list[Life] = []  # the keys that the current scan must contain, so that old keys are not rechecked
        scans = [one for one in done if one.f == "scan" and one.known]
        complaints: list[Complaint] = []
        for scan in scans:
            while coming and coming[-1].put.ret < scan.call:
                there.append(coming.pop())
            there = [life for life in there if scan.call < life.threatened]
            complaints += _complaints(scan, lives, there)
        numbers: dict[str, object] = {"scans": len(scans), "keys": len(lives), "deletes": len(deletes)}
        return self.judgement_of(history, complaints, numbers)


def name_of(number: int) -> str:
    return f"{PREFIX}{number:06d}"


@dataclass(frozen=True, slots=True)
class Life:
    """The lifetime of a key, starting at one put. Positions refer to the event order, as in Operation."""

    put: Operation
    threatened: int  # call position of the first delete that may have removed the key, or NEVER
    killer: Operation | None  # the first delete to return among those called after the put returned

    @classmethod
    def of(cls, put: Operation, deletes: Sequence[Operation]) -> Life:
        """`deletes` holds all deletes, in call order."""
        assert put.call_ns is not None
        threatened, killer = NEVER, None
        earliest_ns = put.call_ns - int(IN_FLIGHT_SECONDS_MAX * 1e9)
        for place in range(bisect_left(deletes, earliest_ns, key=lambda one: one.call_ns or 0), len(deletes)):
            delete = deletes[place]
            if killer is not None and killer.ret < delete.call:
                break
            if put.call < delete.ret and _covers(delete, put.input):
                threatened = min(threatened, delete.call)
                if delete.known and put.ret < delete.call and (killer is None or delete.ret < killer.ret):
                    killer = delete
        return cls(put, threatened, killer)

    def is_over(self, position: int) -> bool:
        return self.killer is not None and self.killer.ret < position


def _covers(delete: Operation, number: Value) -> bool:
    bounds = delete.input
    assert isinstance(bounds, tuple)
    assert isinstance(number, int)
    return bool(bounds[0] <= number < bounds[1])


def _complaints(scan: Operation, by_key: Mapping[Value, Sequence[Life]], there: Sequence[Life]) -> Iterator[Complaint]:
    """Check one scan. `there` holds the keys put before it began that no delete could have removed by then."""
    keys, the_scan = scan.output, f"the scan at line {scan.line}"
    assert isinstance(keys, tuple)
    if list(keys) != sorted(set(keys), reverse=scan.input == "reverse"):
        yield Complaint(f"{the_scan} is out of order or has a duplicate key", [scan])
    seen = set(keys)
    missing = [life.put for life in there if scan.ret < life.threatened and life.put.input not in seen]
    if missing:
        yield Complaint(f"{the_scan} lacks {len(missing)} keys, such as {missing[0].input}", [scan, missing[0]])
    begun = {key: [life for life in by_key.get(key, ()) if life.put.call < scan.ret] for key in keys}
    early = [key for key in keys if not begun[key]]
    if early:
        yield Complaint(f"{the_scan} has keys that had not been written, such as {early[0]}", [scan])
    risen = [lives[-1] for lives in begun.values() if lives and all(life.is_over(scan.call) for life in lives)]
    if risen:
        put, killer = risen[0].put, risen[0].killer
        assert killer is not None
        text = f"{the_scan} has {len(risen)} keys that had been deleted, such as {put.input}"
        yield Complaint(text, [scan, put, killer])
