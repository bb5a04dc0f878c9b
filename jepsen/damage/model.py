"""The data that a cluster must hold, and the writes that change it.

Invariant: the model changes only with an acknowledged write. No TTL or lease ends during a campaign.
Invariant: concurrent writes go to different keys, so the order of each key's changes is known.
"""

import asyncio
import random
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from kvstore.client import Client

KEYSPACE = "damage"
PREFIX = b"key/"
KEY_NUMBERS = 100_000
LIFE_SECONDS = 86_400  # of TTLs, leases and history
LEASES = 3
KEY_PADDINGS = {0: 85, 380: 12, 900: 3}
"""Weights by length. Wide keys make the tree deep; the longest ones are stored in two parts."""
VALUE_SIZES = {(1, 120): 96, (2_100, 9_000): 4}
"""Weights by range. Values over half a page go to overflow pages."""


@dataclass(frozen=True, slots=True)
class Record:
    value: bytes
    revision: int
    has_ttl: bool = False
    lease: int = 0


Change = tuple[int, bytes | None]
"""A revision and its value, or None for a delete."""


class Model:
    def __init__(self, client: Client) -> None:
        self._client = client
        self.records: dict[bytes, Record] = {}
        self.history: dict[bytes, list[Change]] = {}  # oldest first
        self.leases: list[int] = []
        self.watch_token = ""  # from before the first write
        self.written_at = 0.0  # monotonic time of the last acknowledgement

    @property
    def deleted(self) -> list[bytes]:
        return [key for key in self.history if key not in self.records]

    def keys_in(self, stored: Iterable[bytes]) -> list[bytes]:
        """The keys, present or deleted, that these stored keys are about."""
        numbers = {key[at : at + len(_key(0))] for key in stored if (at := key.find(PREFIX)) >= 0}
        return [key for key in self.history if key[: len(_key(0))] in numbers]

    async def begin(self, rng: random.Random, keys: int) -> None:
        async with self._client.watch(prefix=PREFIX) as watch:
            self.watch_token = watch.token
        self.leases = [await self._client.grant_lease(LIFE_SECONDS) for _ in range(LEASES)]
        await self.write(rng, new=keys, old=[])

    def sample(self, rng: random.Random, count: int) -> list[bytes]:
        return rng.sample(sorted(self.history), min(count, len(self.history)))

    async def write(self, rng: random.Random, *, new: int, old: Sequence[bytes]) -> None:
        """Create keys, and overwrite or delete those in `old`. Raises KVError."""
        keys = dict.fromkeys([*old, *(_new_key(rng) for _ in range(new))])
        writes = [self._write(random.Random(rng.getrandbits(64)), key) for key in keys]
        results = await asyncio.gather(*writes, return_exceptions=True)
        self.written_at = time.monotonic()
        for result in results:
            if result is not None:
                raise result

    async def _write(self, rng: random.Random, key: bytes) -> None:
        old, choice = self.records.get(key), rng.random()
        if old is not None and choice > 0.7:
            revision = await self._client.cas(key, None, revision=old.revision)
            del self.records[key]
            self.history[key].append((revision, None))
            return
        (sizes,) = rng.choices(list(VALUE_SIZES), list(VALUE_SIZES.values()))
        value = rng.randbytes(rng.randint(*sizes))
        has_ttl, lease = choice < 0.1, rng.choice(self.leases) if 0.1 <= choice < 0.2 else 0
        revision = await self._client.put(key, value, ttl=LIFE_SECONDS if has_ttl else None, lease=lease or None)
        self.note(key, Record(value, revision, has_ttl, lease))

    def note(self, key: bytes, record: Record) -> None:
        """A put was acknowledged."""
        self.records[key] = record
        self.history.setdefault(key, []).append((record.revision, record.value))
        self.written_at = time.monotonic()


def random_key(rng: random.Random) -> bytes:
    return _key(rng.randrange(KEY_NUMBERS))


def _key(number: int) -> bytes:
    return PREFIX + b"%05d" % number


def _new_key(rng: random.Random) -> bytes:
    (padding,) = rng.choices(list(KEY_PADDINGS), list(KEY_PADDINGS.values()))
    return random_key(rng) + b"-" * padding
