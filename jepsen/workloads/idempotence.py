"""Checks that REST requests with the same Idempotency-Key apply once and return the same result."""

import asyncio
import random
from collections.abc import Iterator, Sequence

import msgspec

from jepsen.checker.history import History, Operation, Outcome
from jepsen.workloads.base import Complaint, Judgement
from jepsen.workloads.recorder import Answer, Op
from jepsen.workloads.rest import OverRest
from kvstore.base.errors import KVError, Timeout
from kvstore.client import Client

FOLDERS = 5
"""Number of key prefixes. A shard may be split between them."""
SENDINGS_MAX = 4


class Idempotence(OverRest):
    """`put` sends one request to several nodes. Each put has its own key, so other writes cannot hide a duplicate.
    `read` returns how often each key under a prefix changed."""

    name = "idempotence"
    promise = "applied exactly once"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._count = 0

    def next(self) -> Op:
        self._count += 1
        return Op("put", self._count, self.rng.randint(2, SENDINGS_MAX))

    async def apply(self, client: Client, op: Op) -> Answer:
        if op.f == "read":
            prefix = f"idempotence/{op.key}/"
            return [[int(item.key[len(prefix) :]), item.version] async for item in client.scan(prefix=prefix)]
        nodes = self.rng.sample(self.endpoints, min(len(self.endpoints), op.value))
        answers = await asyncio.gather(*(self._put(node, op.key) for node in nodes))
        revisions = [answer for answer in answers if answer is not None]
        if not revisions:
            raise Timeout("no attempt received a response")
        return revisions

    async def _put(self, node: str, number: int) -> int | None:
        """Send the put and return its revision, or None on error."""
        path = f"/v1/kv/default/idempotence%2F{number % FOLDERS}%2F{number}"
        try:
            answer = await self.send_to(node, "PUT", path, b"1", {"Idempotency-Key": f"put-{number}"})
        except KVError:
            return None
        return int(msgspec.json.decode(answer.body)["revision"])

    def final(self) -> Sequence[Op]:
        return [Op("read", folder) for folder in range(FOLDERS)]

    def judge(self, history: History) -> Judgement:
        puts = [one for one in history.operations if one.f == "put" and one.outcome is not Outcome.FAILED]
        complaints = [*_different(puts)]
        for read in (one for one in history.operations if one.f == "read" and one.known):
            complaints += _repeated(read, [put for put in puts if _number(put) % FOLDERS == read.key])
        return self.judgement_of(history, complaints, {"puts": len(puts)})


def _number(put: Operation) -> int:
    assert isinstance(put.key, int)
    return put.key


def _different(puts: Sequence[Operation]) -> Iterator[Complaint]:
    for put in puts:
        if put.known:
            assert isinstance(put.output, tuple)
            if len(set(put.output)) > 1:
                text = f"the put at line {put.line} returned revisions {sorted(set(put.output))}"
                yield Complaint(text, [put])


def _repeated(read: Operation, puts: Sequence[Operation]) -> Iterator[Complaint]:
    """Report puts that were repeated or lost. `puts` holds all puts to the folder that was read."""
    assert isinstance(read.output, tuple)
    changes = dict(read.output)
    for put in puts:
        times = changes.pop(put.key, 0)
        if times > 1 or (put.known and put.ret < read.call and not times):
            yield Complaint(f"the put at line {put.line} was applied {times} times", [put, read])
    if changes:
        yield Complaint(
            f"the read at line {read.line} returned keys that were never written, such as {min(changes)}", [read]
        )
