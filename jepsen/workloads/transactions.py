"""List-append transactions, checked by jepsen.checker.list_append.

A transaction is an atomic batch of reads and appends. An append rewrites the list, conditional on the revision read
earlier. Each group of lists is a key group, so it stays in one shard; different groups may be in different shards.
"""

import random
from collections.abc import Sequence
from typing import Any

import msgspec

from jepsen.checker import list_append
from jepsen.checker.history import History
from jepsen.workloads.base import Judgement, NotDone, Workload
from jepsen.workloads.recorder import Answer, Op
from kvstore.base.errors import Conflict
from kvstore.client import Client
from kvstore.operations import Found

GROUPS = ("append", "append-too")
LISTS_AT_ONCE = 3
"""Lists per group. The number is small so that transactions conflict."""
APPENDS_PER_LIST = 60
"""A list is replaced after this many appends, because each append rewrites the whole list."""
STEPS_MAX = 4

Step = list[Any]  # ["r", key, null or list] or ["append", key, value]


class Append(Workload):
    """A list's name is `{group}/number`; values are unique over all lists."""

    name = "append"
    model = list_append.NAME

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._lists = {group: list(range(LISTS_AT_ONCE)) for group in GROUPS}
        self._appends: dict[str, int] = {}
        self._value = 0

    def next(self) -> Op:
        group = self.rng.choice(GROUPS)
        steps = [self._step(group) for _ in range(self.rng.randint(1, STEPS_MAX))]
        return Op("txn", None, steps)

    def _step(self, group: str) -> Step:
        place = self.rng.randrange(LISTS_AT_ONCE)
        key = list_name(group, self._lists[group][place])
        if self.rng.random() < 0.5:
            return ["r", key, None]
        self._value += 1
        self._appends[key] = self._appends.get(key, 0) + 1
        if self._appends[key] >= APPENDS_PER_LIST:
            self._lists[group][place] = max(self._lists[group]) + 1
        return ["append", key, self._value]

    async def apply(self, client: Client, op: Op) -> Answer:
        """Raises KVError."""
        before = await _read(client, list(dict.fromkeys(key for f, key, _ in op.value if f == "append")))
        return await commit_batch(client, op.value, before)

    def final(self) -> Sequence[Op]:
        """Read every list that was appended to."""
        return [Op("txn", None, [["r", key, None]]) for key in sorted(self._appends)]

    def judge(self, history: History) -> Judgement:
        return judge_lists(history, len(self._appends))


def judge_lists(history: History, lists: int) -> Judgement:
    verdict = list_append.check(history)
    whole, examples = list_append.shown(history, verdict)
    found = [f"{anomaly.name}: {line}" for anomaly in verdict.anomalies for line in anomaly.lines]
    numbers: dict[str, object] = {
        "transactions": sum(one.known for one in history.operations),
        "lists": lists,
        "check_seconds": round(verdict.seconds, 3),
    }
    return Judgement(verdict.valid, found, numbers, whole, examples)


async def commit_batch(client: Client, steps: list[Step], before: dict[str, Found | None]) -> list[Step]:
    """Run the steps as one batch, provided that the lists to append to are still as in `before`."""
    added: dict[str, list[Any]] = {}
    for f, key, value in steps:
        if f == "append":
            added.setdefault(key, []).append(value)
    batch = client.batch()
    for key, values in added.items():
        found = before[key]
        data = msgspec.json.encode([*elements(found), *values])
        if found is None:
            batch.cas(key, data, absent=True)
        else:
            batch.cas(key, data, revision=found.mod_revision)
    for key in (reads := [key for f, key, _ in steps if f == "r"]):
        batch.get(key)
    try:
        done = await batch.commit()
    except Conflict as error:
        raise NotDone(f"late: {error.message}") from None
    seen = dict(zip(reads, map(elements, done.results[len(added) :]), strict=True))
    return _answer(steps, seen)


def _answer(steps: list[Step], seen: dict[str, list[Any]]) -> list[Step]:
    """Build the completed steps. A batch reads before it writes, so add its own earlier appends to each read."""
    own: dict[str, list[Any]] = {}
    answer: list[Step] = []
    for f, key, value in steps:
        if f == "append":
            own.setdefault(key, []).append(value)
            answer.append([f, key, value])
        else:
            answer.append([f, key, [*seen[key], *own.get(key, [])]])
    return answer


async def _read(client: Client, keys: Sequence[str]) -> dict[str, Found | None]:
    """Read the keys atomically, in one batch."""
    if not keys:
        return {}
    batch = client.batch()
    for key in keys:
        batch.get(key)
    done = await batch.commit()
    return {key: result if isinstance(result, Found) else None for key, result in zip(keys, done.results, strict=True)}


def elements(found: object) -> list[Any]:
    return list(msgspec.json.decode(found.value)) if isinstance(found, Found) else []


def list_name(group: str, number: int) -> str:
    return f"{{{group}}}/{number}"
