"""Compares a cluster's answers and backups with the model.

Invariant: no write runs during a check, so each answer has one correct value.
Invariant: the client must get an answer. A request sent to one node may fail, since that node may be the damaged one.
"""

import asyncio
import random
import time
from base64 import b64decode
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

from jepsen.damage.cluster import SupervisedCluster
from jepsen.damage.model import KEYSPACE, PREFIX, Change, Model, Record, random_key
from jepsen.damage.outcomes import Outcome, RoundFailed
from kvstore.backups.backup.files import open_backup
from kvstore.backups.backup.piece_files import PieceFile
from kvstore.backups.backup.verify import verify
from kvstore.client import Client, Compare, Conflict, Found, LeaseNotFound, NotFound
from kvstore.storage.records import split_data

SAMPLE_KEYS = 8
SUSPECTS_MAX = 24
NODE_TIMEOUT_MS = 1_000
SHOWN_CHARACTERS = 100
_STORED_PREFIX_BYTES = 5  # "d" and the keyspace's number


def compare[K](
    what: str, found: Mapping[K, Any], expected: Mapping[K, Any], wrong: Outcome = Outcome.WRONG_ANSWER
) -> None:
    """Raises RoundFailed. A missing entry equals None."""
    if keys := [key for key in {**expected, **found} if found.get(key) != expected.get(key)]:
        key, got, right = (repr(one)[:SHOWN_CHARACTERS] for one in (keys[0], found.get(keys[0]), expected.get(keys[0])))
        raise RoundFailed(wrong, f"{what}: {len(keys)} differ; for {key} it gave {got}, not {right}")


async def _each[K](keys: Sequence[K], ask: Callable[[K], Awaitable[Any]]) -> dict[K, Any]:
    """Ask about all keys at once. An error is raised only when no request is left running."""
    results = await asyncio.gather(*map(ask, keys), return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return dict(zip(keys, results, strict=True))


class Answers:
    """The checks of one round. They raise RoundFailed or KVError."""

    def __init__(self, cluster: SupervisedCluster, client: Client, model: Model, rng: random.Random) -> None:
        self._cluster = cluster
        self._client = client
        self._model = model
        self._rng = rng
        self.suspects: list[bytes] = []  # keys on the damaged page
        self._retry: tuple[bytes, str, int] | None = None  # key, idempotency key and revision of a put

    async def check_all(self) -> None:
        """The order is random, because the first read that meets the damage starts its repair."""
        checks: list[Callable[[], Awaitable[object]]] = [
            self._gets,
            self._conditions,
            partial(self._scan, reverse=False),
            partial(self._scan, reverse=True),
            self._count,
            self._ttls,
            self._leases,
            self._key_history,
            self._range_history,
            self._watch,
            self._session,
            partial(self._gets_through, self._cluster.victim),
            partial(self.scan_through, self._cluster.victim),
        ]
        for check in self._rng.sample(checks, len(checks)):
            await check()

    def some_keys(self) -> list[bytes]:
        """Keys on the damaged page, and others."""
        suspects = self._rng.sample(self.suspects, min(len(self.suspects), SUSPECTS_MAX))
        return list(dict.fromkeys([*suspects, *self._model.sample(self._rng, SAMPLE_KEYS)]))

    def _expected(self, keys: Iterable[bytes] | None = None) -> dict[bytes, Change]:
        records = self._model.records
        keys = records if keys is None else keys
        return {key: (records[key].revision, records[key].value) for key in keys if key in records}

    async def _gets(self) -> None:
        keys = [*self._model.history, *(random_key(self._rng) for _ in range(SAMPLE_KEYS))]
        found = dict(zip(keys, await self._client.get_many(keys, return_exceptions=True), strict=True))
        compare(
            "gets",
            {key: await self._client.get(key) if isinstance(one, Exception) else one for key, one in found.items()},
            {key: record.value for key, record in self._model.records.items()},
        )

    async def _conditions(self) -> None:
        """Conditional writes that must be refused, and comparisons that must hold."""

        async def is_refused(key: bytes) -> bool:
            try:
                if key in self._model.records:
                    await self._client.cas(key, b"created twice", absent=True)
                else:
                    await self._client.cas(key, b"back from the dead", expected=self._last_value(key))
            except Conflict:
                return True
            return False

        async def holds(key: bytes) -> bool:
            revision = record.revision if (record := self._model.records.get(key)) else 0
            return (await self._client.txn([Compare(key, "mod_revision", "==", revision)])).failed is None

        keys = self.some_keys()
        compare("refusal of conditional writes", await _each(keys, is_refused), dict.fromkeys(keys, True))
        compare("comparisons of revisions", await _each(keys, holds), dict.fromkeys(keys, True))

    def _last_value(self, key: bytes) -> bytes:
        return next(value for _, value in reversed(self._model.history[key]) if value is not None)

    async def _scan(self, *, reverse: bool) -> None:
        items = self._client.scan(reverse=reverse, page_keys=self._rng.choice((100, 1_000)))
        found = [(item.key, (item.mod_revision, item.value)) async for item in items]
        self._compare_scan("a reverse scan" if reverse else "a scan", found[::-1] if reverse else found)

    def _compare_scan(self, what: str, found: Sequence[tuple[bytes, Change]]) -> None:
        compare(what, dict(found), self._expected())
        compare(f"the order of {what}", dict(enumerate(key for key, _ in found)), dict(enumerate(sorted(dict(found)))))

    async def _count(self) -> None:
        start, end = sorted([random_key(self._rng), random_key(self._rng) + b"~"])
        records = self._model.records
        compare(
            "counts",
            {"all": await self._client.count(), "a range": await self._client.count(start=start, end=end)},
            {"all": len(records), "a range": sum(start <= key < end for key in records)},
        )

    async def _ttls(self) -> None:
        async def has_ttl(key: bytes) -> bool | None:
            try:
                return await self._client.ttl(key) is not None
            except NotFound:
                return None

        expected = {key: record.has_ttl for key, record in self._model.records.items() if not record.lease}
        keys = [key for key in expected if expected[key] or key in self.suspects]
        compare("TTLs", await _each(keys, has_ttl), {key: expected[key] for key in keys})

    async def _leases(self) -> None:
        async def keys_of(lease: int) -> list[bytes] | None:
            try:
                return (await self._client.lease_info(lease, keys=True)).keys
            except LeaseNotFound:
                return None

        leases, records = self._model.leases, self._model.records
        expected = {lease: sorted(key for key in records if records[key].lease == lease) for lease in leases}
        compare("the keys of leases", await _each(leases, keys_of), expected)

    async def _key_history(self) -> None:
        async def changes(key: bytes) -> list[Change]:
            return [(one.revision, _value(one.record)) async for one in self._client.history(key)][::-1]

        keys = self.some_keys()[-SAMPLE_KEYS:]
        compare("the history of keys", await _each(keys, changes), {key: self._model.history[key] for key in keys})

    async def _range_history(self) -> None:
        found: dict[bytes, list[Change]] = {}
        async for one in self._client.range_history(prefix=PREFIX):
            found.setdefault(one.key, []).insert(0, (one.revision, _value(one.record)))
        compare("the history of the range", found, self._model.history)

    async def _watch(self) -> None:
        found: dict[bytes, list[Change]] = {}
        async with self._client.watch(prefix=PREFIX, resume=self._model.watch_token) as watch:
            for _ in range(sum(map(len, self._model.history.values()))):
                event = await watch.next(0) or await watch.next(self._cluster.patience_seconds)
                if event is None:
                    break
                found.setdefault(event.key, []).append((event.mod_revision, event.value))
        compare("a replayed watch", found, self._model.history)

    async def put_for_retry(self) -> tuple[bytes, bytes]:
        """Put a new value, which later checks retry under the same idempotency key. Return the key and the value."""
        key, name = random_key(self._rng), self._rng.randbytes(16).hex()
        revision = await self._put(key, name)
        self._retry = key, name, revision
        self._model.note(key, Record(name.encode(), revision))
        return key, name.encode()

    async def _session(self) -> None:
        assert self._retry is not None
        key, name, revision = self._retry
        compare("the revision of a retried put", {key: await self._put(key, name)}, {key: revision})

    async def _put(self, key: bytes, name: str) -> int:
        revisions: list[int] = []

        async def missing() -> str | None:
            status, answer = await self._cluster.request(
                self._cluster.healthy[0], "PUT", _path(key), data=name.encode(), headers={"Idempotency-Key": name}
            )
            if status not in (200, 201):
                return f"a put still gives {status} {answer}"
            revisions.append(answer["revision"])
            return None

        await self._cluster.wait(missing, Outcome.NO_ANSWER)
        return revisions[0]

    def _local_read(self) -> dict[str, str | int]:
        """A query that lets the node's own replica answer, if it is recent enough to have every write."""
        age_ms = int((time.monotonic() - self._model.written_at) * 1_000)
        return {"consistency": "stale", "max_staleness_ms": min(age_ms, 10_000), "timeout_ms": NODE_TIMEOUT_MS}

    async def _gets_through(self, name: str) -> None:
        found: dict[bytes, bytes | None] = {}
        for key in self.some_keys():
            status, answer = await self._cluster.request(name, "GET", _path(key), params=self._local_read())
            if status not in (200, 404):
                break
            found[key] = answer if status == 200 else None
        compare(f"gets through {name}", found, {key: value for key, (_, value) in self._expected(found).items()})

    async def scan_through(self, name: str) -> bool:
        """Return whether the node answered."""
        found: list[tuple[bytes, Change]] = []
        cursor: dict[str, str] = {}
        while True:
            query = {**self._local_read(), **cursor, "limit": 1_000}
            status, page = await self._cluster.request(name, "GET", f"/v1/kv/{KEYSPACE}", params=query)
            if status != 200:
                return False
            found += [(_field(one, "key"), (one["mod_revision"], _field(one, "value"))) for one in page["items"]]
            if page["cursor"] is None:
                self._compare_scan(f"a scan through {name}", found)
                return True
            cursor = {"cursor": page["cursor"]}

    def check_backup(self, path: Path) -> None:
        """The command that wrote it has reported success."""
        files = open_backup(path)
        manifest, problems = verify(files)
        if manifest is None or problems:
            raise RoundFailed(Outcome.SHORT_COPY, f"a finished backup is not valid: {problems[0]}")
        found: dict[bytes | int, Record | bool] = {}
        for piece in manifest.pieces:
            file = PieceFile(files, piece)
            for key, stored, ttl_ms, lease in (row for block in file.blocks() for row in block):
                revision, _, _, value = split_data(stored)
                found[key[_STORED_PREFIX_BYTES:]] = Record(value, revision, ttl_ms > 0 and not lease, lease)
            found.update({grant.id: True for grant in file.grants})
        expected: dict[bytes | int, Record | bool] = dict.fromkeys(self._model.leases, True)
        expected.update(self._model.records.items())
        compare("a backup", found, expected, Outcome.SHORT_COPY)


def _value(record: Found | None) -> bytes | None:
    return None if record is None else record.value


def _path(key: bytes) -> str:
    return f"/v1/kv/{KEYSPACE}/{quote(key, safe='')}"


def _field(item: Mapping[str, str], name: str) -> bytes:
    return item[name].encode() if name in item else b64decode(item[f"{name}_base64"])
