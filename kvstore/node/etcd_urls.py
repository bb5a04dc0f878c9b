"""The URLs at which the cluster's nodes serve the etcd API, for MemberList.

The meta group's records say who the members are, and have their URLs. A running node is also asked for its own, because
its record lacks them during an upgrade, and cannot change without a meta leader. They change only with a restart, which
raises its gossip incarnation, so each incarnation is asked once.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from kvstore.base.errors import Invalid, KVError
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.config.node import WILDCARD_HOSTS, EtcdAddress, NodeConfig, Phase, split_address
from kvstore.server.gossip.driver import GossipDriver
from kvstore.server.gossip.member import Member
from kvstore.server.meta.members import Records

REFRESH_SECONDS = 2.0
RECORDS_SECONDS = 0.5  # for the meta leader to respond; then the last copy is used

Urls = dict[str, list[str]]


def own_urls(config: NodeConfig, bound: Iterable[EtcdAddress]) -> Urls:
    """By `EtcdAddress.named`. In --tls-mode accept, clients are not yet expected to trust the CA."""
    scheme = "https" if config.tls_cert and config.tls_mode != Phase.ACCEPT else "http"
    advertised = [EtcdAddress.parse(text) for text in config.etcd_advertise]
    replaced = {one.named for one in advertised}
    urls: Urls = {}
    for one in (*advertised, *(one for one in bound if one.named not in replaced)):
        host = split_address(config.advertise_address)[0] if one.host in WILDCARD_HOSTS else one.host
        urls.setdefault(one.named, []).append(f"{scheme}://{one._replace(host=host).address}")
    return urls


class EtcdUrls:
    def __init__(
        self,
        name: str,
        own: Urls,
        gossip: GossipDriver,
        peers: PeerClient,
        records: Callable[..., Awaitable[Records | None]],
    ) -> None:
        self._name = name
        self._own = own
        self._gossip = gossip
        self._peers = peers
        self._fetch_records = records
        self._records: Records | None = None
        self._known: dict[str, tuple[int, Urls]] = {}  # by node id, with the incarnation
        self._refreshing = asyncio.Lock()
        self._fetching = asyncio.Lock()

    async def describe(self) -> calls.EtcdUrls:
        """The response to a peer."""
        return calls.EtcdUrls(self._own)

    async def of(self, named: str) -> Urls:
        """By node name, for the nodes with such a listener."""
        await self.learn_members()
        records = self._records or Records([], {})
        asked = [one for one in self._others() if one.node in self._known and one.node not in records.removed]
        nodes = {one.name: self._known[one.node][1] for one in asked if one.is_gone}
        nodes |= {one.record.name: one.record.etcd_urls for one in records.members if one.record.etcd_urls}
        nodes |= {one.name: self._known[one.node][1] for one in asked if not one.is_gone}
        return {name: urls[named] for name, urls in {**nodes, self._name: self._own}.items() if named in urls}

    async def learn_members(self) -> bool:
        """Return whether this node has the records. Concurrent calls share their requests."""
        await asyncio.gather(self._refresh(), self._refresh_records())
        return self._records is not None

    async def _refresh_records(self) -> None:
        shared = self._fetching.locked()
        async with self._fetching:
            if not shared:
                self._records = await self._fetch_records(seconds=RECORDS_SECONDS) or self._records

    async def run(self) -> None:
        """Ask in advance, so that a node whose record has no URLs is still listed while it is down."""
        while True:
            await self._refresh()
            await asyncio.sleep(REFRESH_SECONDS)

    def _others(self) -> list[Member]:
        return [view.member for view in self._gossip.members() if view.member.name != self._name]

    async def _refresh(self) -> None:
        shared = self._refreshing.locked()
        async with self._refreshing:
            if not shared:
                members = self._others()
                self._known = {one.node: self._known[one.node] for one in members if one.node in self._known}
                await asyncio.gather(*map(self._ask, filter(self._is_outdated, members)))

    def _is_outdated(self, member: Member) -> bool:
        known = self._known.get(member.node)
        return not member.is_gone and (known is None or known[0] != member.incarnation)

    async def _ask(self, member: Member) -> None:
        try:
            urls = (await self._peers.admin(member.address, calls.etcd_urls())).urls
        except Invalid:  # the node has no listener
            urls = {}
        except KVError:
            return
        self._known[member.node] = (member.incarnation, urls)
