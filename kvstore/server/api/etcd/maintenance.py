"""MemberList, Status and the health checks."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence

from kvstore.base.errors import KVError
from kvstore.operations import Failure
from kvstore.operations.etcd import Describe, Described
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.alarms import Alarms
from kvstore.server.api.etcd.batcher import read_serializable
from kvstore.server.api.etcd.directory import RAFT_TERM, Directory
from kvstore.server.api.etcd.rpc import Call, Message, Method, RpcError, Status, Stream
from kvstore.server.service.availability import Availability

SERVER_VERSION = "3.5.36"
"""kubeadm refuses a version below 3.5.24, and Kubernetes sends watch progress requests from 3.5.13 on. The tests
compare responses with those of 3.5. Claiming 3.6 would also promise its storage version and downgrade status."""
CLUSTER_VERSION = "3.5.0"
SIZE_MIN = 1  # etcd's database is never empty, and etcdctl divides by its size

ClientUrls = Callable[[], Awaitable[Mapping[str, Sequence[str]]]]
"""By node name, the URLs of the listeners that select keyspaces as this one does. Clients fail over to them."""


class Maintenance:
    def __init__(
        self, directory: Directory, availability: Availability, alarms: Alarms, client_urls: ClientUrls
    ) -> None:
        self._directory = directory
        self._availability = availability
        self._alarms = alarms
        self._client_urls = client_urls

    def methods(self) -> list[Method]:
        return [
            Method(
                "/etcdserverpb.Cluster/MemberList",
                ("cluster/member/list",),
                pb.MemberListRequest,
                self._members,
                public=True,
            ),
            Method("/etcdserverpb.Maintenance/Status", ("maintenance/status",), pb.StatusRequest, self._status),
            Method("/grpc.health.v1.Health/Check", (), pb.HealthCheckRequest, _check_health, public=True),
            Method("/grpc.health.v1.Health/Watch", (), pb.HealthCheckRequest, streaming=_watch_health, public=True),
        ]

    async def read_problem(self, keyspace: str) -> str:
        """Why this node is not ready for linearizable reads, or ""."""
        if stall := self._availability.stall():
            return stall
        if not self._directory.get(keyspace).has_leader():
            return "RAFT NO LEADER"
        return "" if await self._availability.can_read(keyspace) else "RANGE ERROR"

    async def _members(self, call: Call, _: Message) -> Message:
        """Needs no credentials, as in etcd: Patroni calls it before it authenticates."""
        response = pb.MemberListResponse(header=call.header(0))
        for name, urls in sorted((await self._client_urls()).items()):
            # Some tools require a peer URL, but anonymous callers have no use for the real one.
            response.members.add(ID=self._directory.member_id(name), name=name, peerURLs=urls, clientURLs=urls)
        return response

    async def _status(self, call: Call, _: Message) -> Message:
        """Without a leader, the figures are those of this node's replica, or else of another."""
        try:
            (now,) = await read_serializable(call, [Describe(0)], call.timeout_ms)
        except KVError as error:
            raise errors.rpc_error(error, call) from None
        if isinstance(now, Failure):
            raise errors.rpc_error(now, call)
        assert isinstance(now, Described)
        response = pb.StatusResponse(header=call.header(now.revision), version=SERVER_VERSION, raftTerm=RAFT_TERM)
        response.dbSize = response.dbSizeInUse = max(SIZE_MIN, now.data_bytes + now.history_bytes)
        response.raftIndex = response.raftAppliedIndex = now.applied_index
        if leader := self._directory.get(call.keyspace).leader():
            response.leader = self._directory.member_id(leader)
        else:
            response.errors.append(errors.NO_LEADER.message)
        for member, kind in self._alarms.active(call.keyspace):
            response.errors.append(f"memberID:{member} alarm:{kind} " if member else f"alarm:{kind} ")
        return response


async def _check_health(_: Call, request: Message) -> Message:
    """As in etcd, gRPC health reports only that the process is serving."""
    if request.service:
        raise RpcError(Status.NOT_FOUND, "unknown service")
    return pb.HealthCheckResponse(status="SERVING")


async def _watch_health(_: Call, stream: Stream) -> None:
    if (request := await stream.receive()) is not None:
        stream.send(pb.HealthCheckResponse(status="SERVICE_UNKNOWN" if request.service else "SERVING"))
        await asyncio.Event().wait()  # until the client leaves or the node stops
