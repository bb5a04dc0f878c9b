"""Compare-and-set registers, accessed through the client library or through REST."""

import random
from collections.abc import Sequence
from urllib.parse import quote

from jepsen.workloads.base import NotDone, Workload
from jepsen.workloads.recorder import Answer, Op, Refused
from jepsen.workloads.rest import OverRest
from kvstore.base.errors import Conflict, KVError, NotFound, Unavailable
from kvstore.client import Client

KEYS_AT_ONCE = 6
OPERATIONS_PER_KEY = 150
"""Keys are rotated because search time grows faster than the number of operations per key."""
VALUES = 5
SENDINGS_MAX = 3


class Register(Workload):
    """read, write, delete and cas by value on a few keys at a time."""

    name = "register"
    model = "register"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._keys = list(range(KEYS_AT_ONCE))
        self._used = [0] * KEYS_AT_ONCE
        self._newest = KEYS_AT_ONCE

    def next(self) -> Op:
        place = self.rng.randrange(KEYS_AT_ONCE)
        self._used[place] += 1
        if self._used[place] > OPERATIONS_PER_KEY:
            self._keys[place], self._used[place] = self._newest, 0
            self._newest += 1
        key = self._keys[place]
        kind = self.rng.choices(("read", "write", "cas", "delete"), (45, 30, 20, 5))[0]
        if kind == "write":
            return Op("write", key, self.rng.randrange(VALUES))
        if kind == "cas":
            return Op("cas", key, [self.rng.randrange(VALUES), self.rng.randrange(VALUES)])
        return Op(kind, key)

    async def apply(self, client: Client, op: Op) -> Answer:
        key = self.name_of(op.key)
        if op.f == "read":
            return _number(await client.get(key))
        if op.f == "write":
            await client.put(key, str(op.value))
            return op.value
        if op.f == "delete":
            await client.delete(key)
            return None
        expected, new = op.value
        try:
            await client.cas(key, str(new), expected=str(expected))
        except Conflict as error:
            return Refused(None if error.detail is None else _number(error.detail.value))
        return op.value

    def final(self) -> Sequence[Op]:
        return [Op("read", key) for key in range(self._newest)]

    def name_of(self, key: int) -> str:
        """Hash the key over the key space, so that the load is spread across shards after splits."""
        return f"{self.name}/{key * 2_654_435_761 % (1 << 32):08x}"


class RegisterRest(Register, OverRest):
    """The register workload over REST.

    Revisions are ETags. A compare-and-set is conditional on the revision (`If-Match`, `If-None-Match`) or on the value.
    Some writes carry an Idempotency-Key and may be retried; the others are sent once.
    """

    name = "register-rest"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._sent = 0

    async def apply(self, client: Client, op: Op) -> Answer:
        path = f"/v1/kv/default/{quote(self.name_of(op.key), safe='')}"
        if op.f == "read":
            return (await self._found(path))[0]
        if op.f == "write":
            await self._change("PUT", path, op.value, {})
            return op.value
        if op.f == "delete":
            await self._change("DELETE", path, None, {})
            return None
        try:
            return await self._cas(path, op)
        except Conflict as error:
            observed = None if error.detail is None else int(error.detail["value"])
            if observed == op.value[0]:  # the expected value, but rewritten at another revision
                raise NotDone(f"late: {error.message}") from None
            return Refused(observed)

    async def _cas(self, path: str, op: Op) -> Answer:
        expected, new = op.value
        if self._sent % 2:
            await self._change("PUT", f"{path}?expect={expected}", new, {})
            return op.value
        found, tag = await self._found(path)
        if found != expected:
            return Refused(found)
        await self._change("PUT", path, new, {"If-Match": tag})
        return op.value

    async def _found(self, path: str) -> tuple[int | None, str]:
        """Return the value and its ETag. A read has no effect, so it is retried and its failure is definite."""
        try:
            answer = await self.send("GET", path, times=SENDINGS_MAX)
        except NotFound:
            return None, ""
        except KVError as error:
            raise Unavailable(f"not read: {error.message}", definite=True) from None
        return int(answer.body), answer.headers["etag"]

    async def _change(self, method: str, path: str, value: int | None, headers: dict[str, str]) -> None:
        self._sent += 1
        body = None if value is None else str(value).encode()
        if self._sent % 3:
            await self.send(method, path, body=body, headers=headers)
        else:
            headers = headers | {"Idempotency-Key": f"{self.name}-{self._sent}"}
            await self.send(method, path, body=body, headers=headers, times=SENDINGS_MAX)


def _number(value: bytes | None) -> int | None:
    return None if value is None else int(value)
