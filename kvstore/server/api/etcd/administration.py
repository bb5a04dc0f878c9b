"""Defragment and MoveLeader, as translations of `kvctl defrag` and `kvctl shards transfer`.

Invariant: only the admin role can rewrite a node's files, because all keyspaces share them.
"""

import asyncio
from contextlib import suppress

from kvstore.base.errors import DiskFull, KVError, NodeUnhealthy, NotFound, Unavailable
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.directory import Directory
from kvstore.server.api.etcd.privileges import SERVICE, Privileges
from kvstore.server.api.etcd.rpc import Call, Message, Method, RpcError, Status
from kvstore.server.service.availability import Availability
from kvstore.server.service.protocol import Admin

ROUTE_SECONDS_MAX = 1.0  # for this node's routes to name the new leader
POLL_SECONDS = 0.01


class Administration:
    def __init__(
        self, admin: Admin, privileges: Privileges, directory: Directory, availability: Availability, node: str
    ) -> None:
        self._admin = admin
        self._privileges = privileges
        self._directory = directory
        self._availability = availability
        self._node = node

    def methods(self) -> list[Method]:
        return [
            Method(SERVICE + "Defragment", ("maintenance/defragment",), pb.DefragmentRequest, self._defragment),
            Method(SERVICE + "MoveLeader", ("maintenance/transfer-leadership",), pb.MoveLeaderRequest, self._move),
        ]

    async def _defragment(self, call: Call, _: Message) -> Message:
        """For a keyspace's own admin there is nothing to do: its size and quota never include free pages."""
        with self._privileges.require(call, "Defragment", "admin") as audit:
            if self._privileges.has_admin_role(call):
                try:
                    await self._admin.defragment(self._node)
                except (DiskFull, Unavailable) as error:  # etcd's texts for these would name a wrong cause
                    raise RpcError(Status.FAILED_PRECONDITION, f"kvstore: {error.message}") from None
            else:
                audit["outcome"] = "skipped"
        return pb.DefragmentResponse(header=call.header(0))

    async def _move(self, call: Call, request: Message) -> Message:
        with self._privileges.require(call, "MoveLeader", "admin") as audit:
            keyspace = self._directory.get(call.keyspace)
            route = self._availability.route(keyspace.number)
            if route is None or keyspace.leader() != self._node:
                raise errors.NOT_LEADER()
            names = {self._directory.member_id(name): name for name, _, _ in route.replicas}
            if (target := names.get(request.targetID)) is None:
                raise errors.BAD_TRANSFEREE()
            audit["name"] = target
            with suppress(KVError):  # without a driver, the move still works
                await self._admin.placement.keep_in_place(route.id)
            try:
                await self._admin.transfer(route.id, target)
            except NotFound:  # a learner
                raise errors.BAD_TRANSFEREE() from None
            except (Unavailable, NodeUnhealthy) as error:  # not "no leader": the old one usually stays
                raise RpcError(Status.FAILED_PRECONDITION, f"kvstore: {error.message}") from None
            loop = asyncio.get_running_loop()
            deadline = loop.time() + ROUTE_SECONDS_MAX
            while keyspace.leader() != target and loop.time() < deadline:  # noqa: ASYNC110 - callers check Status next
                await asyncio.sleep(POLL_SECONDS)
        return pb.MoveLeaderResponse(header=call.header(0))
