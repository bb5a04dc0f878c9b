"""Requests for a member by name, through any node: its status, shard list or metrics, and defragmentation.

Invariant: the receiving node authorizes the caller, and the caller's credentials never leave it.
Invariant: only a member's address is dialled, and the answer comes from the member that was named.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from kvstore.base import documents
from kvstore.base.errors import Invalid, NotFound, Overloaded, Unavailable
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.multiraft.defrag import Defragmenter

RELAYED_MAX = 256  # requests in flight; each holds a connection to a peer


class MemberReports:
    """For callers that cannot reach the member's advertised address."""

    def __init__(
        self,
        name: str,
        peers: PeerClient,
        members: Callable[[], Awaitable[list[documents.Member]]],
        local: Mapping[str, Callable[[], Any]],
    ) -> None:
        """`local` builds this node's reports, by their HTTP path."""
        self._name = name
        self._peers = peers
        self._members = members
        self._local = local
        self._relayed = 0
        self.handlers = [calls.member_report.handled_by(self._report_here)]

    async def fetch(self, name: str, path: str, address: str = "") -> Any:
        """Needs no quorum. Raises Unavailable if the member does not answer."""
        if name == self._name:
            return self._local[path]()
        address = address or await self._address_of(name)
        if self._relayed >= RELAYED_MAX:
            raise Overloaded(f"{RELAYED_MAX} requests for other members' reports are already waiting")
        self._relayed += 1
        try:
            return (await self._peers.admin(address, calls.member_report(name=name, path=path))).report
        except Unavailable as error:
            raise Unavailable(error.message) from None  # definite: a report changes nothing
        finally:
            self._relayed -= 1

    async def _address_of(self, name: str) -> str:
        members = [member for member in await self._members() if member["name"] == name]
        if not members:
            raise NotFound(f"there is no member {name}")
        return min(members, key=lambda member: member["state"] in ("dead", "left"))["address"]

    async def _report_here(self, *, name: str, path: str) -> calls.MemberReport:
        if name != self._name:
            raise Unavailable(f"the address of {name} now belongs to {self._name}")
        if path not in self._local:
            raise Invalid(f"there is no report {path!r}")
        return calls.MemberReport(self._local[path]())


class DefragAdmin:
    def __init__(self, name: str, peers: PeerClient, members: Callable[[], Awaitable[list[documents.Member]]]) -> None:
        self._name = name
        self._peers = peers
        self._members = members
        self.local: Defragmenter | None = None
        self.handlers = [
            calls.defrag.handled_by(self._defragment_here),
            calls.is_defragmenting.handled_by(self._answer_peer),
        ]

    def attach(self, local: Defragmenter) -> None:
        """Only a node whose stores are files has a defragmenter."""
        self.local = local
        local.ask_peer = self._ask

    async def _ask(self, address: str) -> bool:
        return (await self._peers.admin(address, calls.is_defragmenting())).busy

    @property
    def is_busy(self) -> bool:
        return self.local is not None and self.local.is_busy

    async def _answer_peer(self) -> calls.Defragmenting:
        return calls.Defragmenting(self.is_busy)

    async def defragment(self, name: str) -> documents.Defrag:
        """Needs no quorum. Raises KVError."""
        if name == self._name:
            return await self._defragment_here(name=name)
        members = [member for member in await self._members() if member["name"] == name]
        if not members:
            raise NotFound(f"there is no member {name}")
        address = next((member["address"] for member in members if member["state"] not in ("dead", "left")), None)
        if address is None:
            raise Unavailable(f"{name} is down")
        return await self._peers.admin(address, calls.defrag(name=name))

    async def _defragment_here(self, *, name: str) -> documents.Defrag:
        if name != self._name:
            raise Unavailable(f"the address of {name} now belongs to {self._name}")
        if self.local is None:
            raise Unavailable(f"{name} has no files to defragment")
        return await self.local.defragment()
