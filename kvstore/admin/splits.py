"""Routes a split to the shard's leader, which gets the new shard's id from the meta leader.

Invariant: the id is allocated only after the request has been validated, so invalid requests do not use up ids.
Called by: admin/shards.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from kvstore.admin.access import META_SECONDS_MAX, NodeAccess
from kvstore.base.errors import Invalid
from kvstore.base.ids import META_SHARD
from kvstore.host.driver import HostDriver
from kvstore.meta.shard_ids import take_next
from kvstore.placement.execution.shard_split import ShardSplit, check_cut

SPLIT_SECONDS_MAX = 60.0  # finding the midpoint of a large shard requires a scan


class SplitAdmin:
    """The split operation and its peer API handlers."""

    def __init__(self, host: HostDriver, node: NodeAccess) -> None:
        self._host = host
        self._node = node
        self.operations: Mapping[str, Callable[..., Awaitable[dict[str, Any]]]] = {
            "split": self._split_here,
            "new_shard_id": self._new_shard_id_here,
        }

    async def split(
        self, shard: int, key: bytes | None, version: int | None = None, *, by_load: bool = False
    ) -> dict[str, Any]:
        """Split at `key`, or at the midpoint of the shard's data or load. Raises KVError.

        Returns shard, child (None if the boundary already existed) and key (hexadecimal).
        """
        if key is not None:
            check_cut(key)
        arguments = {"shard": shard, "key": None if key is None else key.hex(), "version": version}
        if by_load:  # an older leader refuses an argument that it does not know
            arguments["by_load"] = True
        return await self._node.at_leader(shard, "split", arguments, seconds=SPLIT_SECONDS_MAX)

    async def _split_here(
        self, *, shard: int, key: str | None, version: int | None, by_load: bool = False
    ) -> dict[str, Any]:
        try:
            wanted = None if key is None else bytes.fromhex(key)
        except ValueError:
            raise Invalid("the key is not hexadecimal") from None
        done = await ShardSplit(self._host, shard, version=version).run(wanted, self._new_id, by_load=by_load)
        return {"shard": shard, "child": done.child or None, "key": done.key.hex()}

    async def _new_id(self) -> int:
        answer = await self._node.at_leader(META_SHARD, "new_shard_id", {}, seconds=META_SECONDS_MAX)
        return int(answer["shard"])

    async def _new_shard_id_here(self) -> dict[str, Any]:
        state = self._node.led(META_SHARD).state
        assert state is not None
        number, mutation = take_next(state)
        await self._node.write_meta(mutation)
        return {"shard": number}
