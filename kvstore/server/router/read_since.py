"""Reads an etcd keyspace without its leader, from any replica that has applied a given revision.

The revision is the highest that this node has shown to a client, so its serializable reads never go back. For such a
replica to exist once the leader is gone, a leader sends its followers the commit index before it answers another node.

Invariant: a replica gets the read only after it has reported the revision, and its revision never falls.
Invariant: all replicas are asked at once, so one that hangs delays no read that another can serve.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec

from kvstore import operations as ops
from kvstore.base.errors import KVError, Unavailable
from kvstore.base.shards import Route
from kvstore.operations.etcd import Describe, Described
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.requests import ReplyTo
from kvstore.server.router.forward import Forwarder
from kvstore.wire.stream import Read, Refused, Results

ASK_AGAIN_SECONDS = 0.1
SEARCH_MS_MAX = 2_000  # of one attempt; the next one has the current route

_DESCRIBE = msgspec.Raw(ops.encode([Describe(0)]))


class ReadSince(Read, gc=False):
    """A stale Read for `ShardRouter.send`. It never leaves the node: replicas get a plain Read."""

    revision: int = 0


class ReadsSince:
    def __init__(
        self,
        multiraft: MultiRaft,
        forwarder: Forwarder,
        ask_here: Callable[[Read], Awaitable[Results | Refused]],
        is_usable: Callable[[int], bool],
    ) -> None:
        """`is_usable` tells whether this node has a replica of the shard that can serve reads."""
        self._multiraft = multiraft
        self._forwarder = forwarder
        self._ask_here = ask_here
        self._is_usable = is_usable
        self._environment = multiraft.core.environment
        self._own = self._environment.config.advertise_address

    def commit_first(self, shard: int, reply: ReplyTo, answer: Results | Refused) -> None:
        """Reply to another node after the iteration that sends the shard's commit index, if this node leads it."""
        if type(answer) is not Results or not self._multiraft.leads(shard):
            return reply(answer)
        replica = self._multiraft.core.replicas[shard]
        replica.raw.push_commit()
        self._multiraft.mark(replica)
        asyncio.get_running_loop().call_soon(reply, answer)
        return None

    async def ask(self, route: Route, frame: ReadSince) -> Results | Refused:
        """One attempt. Raises KVError."""
        read = Read(*msgspec.structs.astuple(frame)[: len(Read.__struct_fields__)])
        if self._is_here(route.id, frame.revision):
            return await self._ask_here(read)
        clock = self._environment.clock
        began_ms = clock.boot_ms()
        address = await self._search(route, read, frame.revision)
        read.timeout_ms = max(1, read.timeout_ms - (clock.boot_ms() - began_ms))
        if address != self._own:
            return await self._forwarder.ask(address, read)
        if not self._is_here(route.id, frame.revision):
            raise Unavailable("this node's replica has stopped")
        return await self._ask_here(read)

    def _is_here(self, shard: int, revision: int) -> bool:
        state = self._multiraft.core.replicas[shard].state if self._is_usable(shard) else None
        return state is not None and state.revision >= revision

    async def _search(self, route: Route, read: Read, revision: int) -> str:
        """The address of the first replica that reports the revision. Raises Unavailable."""
        timeout_ms = min(read.timeout_ms, int(SEARCH_MS_MAX * self._environment.config.timeout_scale))
        describe = msgspec.structs.replace(read, operations=_DESCRIBE, timeout_ms=timeout_ms)
        waits = [self._wait_here(route.id, revision)]
        waits += [self._wait_at(one, describe, revision) for _, one, _ in route.replicas if one != self._own]
        tasks = list(map(asyncio.create_task, waits))
        try:
            await asyncio.wait(tasks, timeout=timeout_ms / 1_000, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                if task.done():
                    return task.result()
            raise Unavailable(f"no replica that has applied revision {revision} can be reached")
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _wait_here(self, shard: int, revision: int) -> str:
        await self._multiraft.until(lambda: self._is_here(shard, revision))
        return self._own

    async def _wait_at(self, address: str, describe: Read, revision: int) -> str:
        while True:
            with suppress(KVError):
                match await self._forwarder.ask(address, describe):
                    case Results(results=[Described() as found]) if found.revision >= revision:
                        return address
            await asyncio.sleep(ASK_AGAIN_SECONDS)
