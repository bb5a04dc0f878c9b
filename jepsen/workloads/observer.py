"""A watch beside a workload whose watched keys hold JSON and are never deleted.

The final `drain` operation returns [events, records, error]. Events and records are [key, version, value].
"""

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from jepsen.checker.history import History
from jepsen.workloads.base import Complaint, Workload, results
from jepsen.workloads.change_log import COMPACTED
from kvstore.base.errors import KVError
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.client import Client, Watch

DRAIN_SECONDS_MAX = 30.0
DRAIN_PAUSE_SECONDS = 0.25


class Observer:
    def __init__(self, workload: Workload, keyspace: str = DEFAULT_KEYSPACE_NAME) -> None:
        self._keyspace = keyspace
        self._workload = workload
        self._prefix = f"{workload.name}/"
        self._events: list[tuple[str, int, Any]] = []
        self._error: str | None = None

    async def start(self) -> None:
        exits = self._workload.exits
        client = await exits.enter_async_context(self._workload.connect(keyspace=self._keyspace))
        self._workload.in_background(self._observe(await exits.enter_async_context(client.watch(prefix=self._prefix))))

    async def _observe(self, watch: Watch) -> None:
        try:
            async for event in watch:
                self._events.append((event.key.decode(), event.version, msgspec.json.decode(event.value or b"null")))
        except KVError as error:
            self._error = error.code.name

    async def drain(self, client: Client) -> list[Any]:
        """Wait for the watch to reach the current records. The checker reports those that it does not reach."""
        items = client.scan(prefix=self._prefix)
        records = [(item.key.decode(), item.version, msgspec.json.decode(item.value)) async for item in items]
        deadline = self._workload.clock() + DRAIN_SECONDS_MAX
        while self._error is None and self._workload.clock() < deadline:
            reached = {key: version for key, version, _ in self._events}
            if all(reached.get(key, 0) >= version for key, version, _ in records):
                break
            await asyncio.sleep(DRAIN_PAUSE_SECONDS)
        return [self._events, records, self._error]


def check_events(history: History) -> Iterator[Complaint]:
    """The `watch` workload checks when COMPACTED is legal."""
    for drain, (events, records, error) in results(history, "drain"):
        yield from (Complaint(why, [drain]) for why in check_watch(events, records, error, may_compact=True))


def check_watch(
    events: Sequence[Any], records: Sequence[Any], error: str | None, *, may_compact: bool
) -> Iterator[str]:
    """The watch delivered each version once, in order."""
    reached: dict[str, int] = {}
    for key, version, _ in events:
        if version != reached.get(key, 0) + 1:
            yield f"the watch delivered version {version} of {key} after {reached.get(key, 0)}"
        reached[key] = version
    if error is None:
        for key, version, _ in sorted(set(records) - set(events)):
            yield f"the watch did not deliver version {version} of {key} as it is stored"
    elif error != COMPACTED or not may_compact:
        yield f"the watch ended with {error}"
