"""MemberList. It needs no credentials, as in etcd: Patroni calls it before it authenticates."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

from kvstore.api.etcd import messages as pb
from kvstore.api.etcd.directory import Directory
from kvstore.api.etcd.rpc import Call, Message, Method

ClientUrls = Callable[[], Awaitable[Mapping[str, Sequence[str]]]]
"""By node name, the URLs of the listeners that select keyspaces as this one does. Clients fail over to them."""


def methods(directory: Directory, client_urls: ClientUrls) -> list[Method]:
    async def members(call: Call, _: Message) -> Message:
        response = pb.MemberListResponse(header=call.header(0))
        for name, urls in sorted((await client_urls()).items()):
            # Some tools require a peer URL, but anonymous callers have no use for the real one.
            response.members.add(ID=directory.member_id(name), name=name, peerURLs=urls, clientURLs=urls)
        return response

    path = "/etcdserverpb.Cluster/MemberList"
    return [Method(path, ("cluster/member/list",), pb.MemberListRequest, members, public=True)]
