"""A workload that records each write's outcome and checks the store against it.

- Counters: one writer per key puts 1, 2, 3, ... The stored value is at least the last acknowledged one.
- Unique keys, written once with a short deadline: acknowledged keys exist, and definitely rejected keys do not.
- Compare-and-set increments: the total is between the acknowledged count and that count plus the unknown outcomes.
"""

import asyncio
import time
from dataclasses import dataclass, field
from typing import Self

from kvstore.base.errors import Conflict, KVError
from kvstore.client import Client

PUT_WRITERS = 4
UNIQUE_WRITERS = 4
INCREMENTERS = 3  # per key
INCREMENT_KEYS = 2
UNIQUE_SECONDS = 0.6  # shorter than an election: some writes are refused, some stay unknown
PATIENT_SECONDS = 20.0  # longer than any outage here: these writes are retried until they are done


@dataclass(slots=True)
class Increments:
    acknowledged: int = 0
    unknown: int = 0
    in_flight: int = 0


@dataclass(slots=True)
class Outcomes:
    """The outcomes that the writers observed."""

    counters: dict[bytes, int] = field(default_factory=dict)
    acknowledged: dict[bytes, bytes] = field(default_factory=dict)  # unique keys
    refused: set[bytes] = field(default_factory=set)
    unknown: set[bytes] = field(default_factory=set)
    increments: dict[bytes, Increments] = field(default_factory=dict)
    errors: list[KVError] = field(default_factory=list)  # from operations with the long timeout


class Load:
    """Starts writing when constructed, and runs until `stop` or the end of its context."""

    def __init__(self, client: Client, *, pause: float = 0.0) -> None:
        """`pause` is each writer's delay between writes, in seconds."""
        self._client = client
        self._pause = pause
        self._stopping = False
        self.outcomes = Outcomes()
        self.writes: list[tuple[float, float]] = []  # (begun, acknowledged), of the counters, by time.monotonic
        self._counted = asyncio.Event()
        self._tasks = [asyncio.ensure_future(self._count(b"count-%d" % n)) for n in range(PUT_WRITERS)]
        self._tasks += [asyncio.ensure_future(self._write_unique(n)) for n in range(UNIQUE_WRITERS)]
        for n in range(INCREMENT_KEYS):
            key = b"increments-%d" % n
            self.outcomes.increments[key] = Increments()
            self._tasks += [asyncio.ensure_future(self._increment(key)) for _ in range(INCREMENTERS)]

    async def _count(self, key: bytes) -> None:
        number = 0
        while not self._stopping:
            number += 1
            began = time.monotonic()
            try:
                await self._client.put(key, b"%d" % number, timeout=PATIENT_SECONDS)
                self.outcomes.counters[key] = number
                self.writes.append((began, time.monotonic()))
                self._counted.set()
            except KVError as error:
                self.outcomes.errors.append(error)
            await asyncio.sleep(self._pause)

    async def _write_unique(self, writer: int) -> None:
        number = 0
        while not self._stopping:
            number += 1
            key = b"unique-%d-%06d" % (writer, number)
            try:
                await self._client.put(key, key * 4, timeout=UNIQUE_SECONDS)
                self.outcomes.acknowledged[key] = key * 4
            except KVError as error:
                (self.outcomes.refused if error.definite else self.outcomes.unknown).add(key)
            await asyncio.sleep(self._pause)

    async def _increment(self, key: bytes) -> None:
        outcomes = self.outcomes.increments[key]
        while not self._stopping:
            try:
                known = await self._client.get(key, timeout=PATIENT_SECONDS)
            except KVError as error:
                self.outcomes.errors.append(error)
                continue
            outcomes.in_flight += 1
            try:
                following = b"%d" % (int(known or b"0") + 1)
                if known is None:
                    await self._client.cas(key, following, absent=True, timeout=PATIENT_SECONDS)
                else:
                    await self._client.cas(key, following, expected=known, timeout=PATIENT_SECONDS)
                outcomes.acknowledged += 1
            except Conflict:
                pass  # another task was quicker
            except KVError as error:
                self.outcomes.errors.append(error)
                outcomes.unknown += not error.definite
            finally:
                outcomes.in_flight -= 1
            await asyncio.sleep(self._pause)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Stop the writers, or cancel them if the block raised."""
        if kind is None:
            await self.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def stop(self) -> None:
        self._stopping = True
        await asyncio.gather(*self._tasks)

    def accepted_after(self, moment: float) -> float | None:
        """Seconds from `moment` (time.monotonic) to the acknowledgement of a write begun after it."""
        ends = [ended for began, ended in reversed(self.writes) if began >= moment]
        return min(ends) - moment if ends else None

    async def accepted(self, moment: float, *, seconds: float) -> float:
        """Wait until `accepted_after(moment)` has a value, and return it. Raises TimeoutError."""
        async with asyncio.timeout(seconds):
            while (found := self.accepted_after(moment)) is None:
                self._counted.clear()
                await self._counted.wait()
        return found

    async def check(self) -> None:
        """Assert that linearizable reads agree with the recorded outcomes. Writers may keep running."""
        kv = self._client
        for key, least in list(self.outcomes.counters.items()):
            value = await kv.get(key, timeout=PATIENT_SECONDS)
            assert value is not None, key
            assert int(value) >= least, (key, value, least)
        for key, outcomes in self.outcomes.increments.items():
            before = outcomes.acknowledged
            count = int(await kv.get(key, timeout=PATIENT_SECONDS) or b"0")
            assert before <= count, (key, count, outcomes)
            assert count <= outcomes.acknowledged + outcomes.unknown + outcomes.in_flight, (key, count, outcomes)
        acknowledged = dict(self.outcomes.acknowledged)
        refused = sorted(self.outcomes.refused)
        found = {item.key: item.value async for item in kv.scan(prefix=b"unique-", timeout=PATIENT_SECONDS)}
        lost = [key for key, value in acknowledged.items() if found.get(key) != value]
        assert not lost, f"{len(lost)} acknowledged writes are lost: {lost[:5]}"
        risen = [key for key in refused if key in found]
        assert not risen, f"{len(risen)} refused writes were applied: {risen[:5]}"

    def summary(self) -> str:
        outcomes = self.outcomes
        counted = sum(outcomes.counters.values())
        added = sum(one.acknowledged for one in outcomes.increments.values())
        unknown = len(outcomes.unknown) + sum(one.unknown for one in outcomes.increments.values())
        return (
            f"acknowledged {counted} puts, {len(outcomes.acknowledged)} unique keys, {added} increments; "
            f"refused {len(outcomes.refused)}, unknown {unknown}"
        )
