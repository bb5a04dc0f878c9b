"""Decides when a node that has just started would answer etcd clients as one that has been running all along.

Invariant: everything that the etcd API reports from this node's memory, instead of asking the leader, is awaited here.
"""

import asyncio
from collections.abc import Awaitable, Callable

from kvstore.node.etcd_urls import EtcdUrls
from kvstore.server.admin.node_admin import NodeAdmin
from kvstore.server.service.availability import Availability

POLL_SECONDS = 0.02


class Rejoin:
    """For one listener. The caller bounds the wait."""

    def __init__(self, admin: NodeAdmin, availability: Availability, urls: EtcdUrls) -> None:
        self.lacks = ""  # what `wait` is waiting for
        self._policy = admin.policy.cache
        self._reports = admin.tenants.reports
        self._availability = availability
        self._urls = urls

    async def wait(self, keyspace: str, *, and_others: bool) -> None:
        """`and_others`: the listener also serves every other etcd keyspace."""
        names = self._availability.keyspaces
        await self._until(f"keyspace {keyspace}", lambda: names.numbers().get(keyspace) in self._etcd_keyspaces())
        await self._until("the current credentials and alarms", lambda: not self._policy.behind)
        numbers = self._etcd_keyspaces() if and_others else [names.numbers().get(keyspace, 0)]
        await self._wait_for_usage([one for one in numbers if await self._catch_up(one) and self._needs_usage(one)])
        self.lacks = "the member list"
        while not await self._urls.learn_members():  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    async def _catch_up(self, number: int) -> bool:
        """Return whether the keyspace has data. It may be deleted meanwhile."""
        view, names = self._availability, self._availability.keyspaces

        def until(what: str, condition: Callable[[], bool]) -> Awaitable[None]:
            return self._until(what, lambda: condition() or not self._is_etcd(number))

        await until("the names of all keyspaces", lambda: number in names.numbers().values())
        name = names.name(number)
        self.lacks = f"a leader of keyspace {name}"
        while (now := await view.describe(name)) is None:
            if not self._is_etcd(number):
                return False
            await asyncio.sleep(POLL_SECONDS)
        await until(f"the latest writes of keyspace {name}", lambda: not view.trails(number, now.applied_index))
        await until(f"a leader of keyspace {name}", lambda: view.leader(number) is not None)
        return now.data_bytes > 0

    def _needs_usage(self, number: int) -> bool:
        """Whether the keyspace's size comes from server/admin/tenant_reports, and not from a replica on this node."""
        return number in self._reports.quotas() or self._availability.applied_revision(number) is None

    async def _wait_for_usage(self, numbers: list[int]) -> None:
        """Only a new round counts: an earlier one may have had nothing but this node's outdated replica."""
        meters = self._reports.meters
        earlier = {number: meters[number].usage for number in numbers}

        def is_current(number: int) -> bool:
            return (usage := meters[number].usage) is not earlier[number] and usage.complete

        await self._until("the keyspace's size", lambda: all(map(is_current, filter(self._is_etcd, numbers))))

    def _is_etcd(self, number: int) -> bool:
        tenant = None if self._policy.current is None else self._policy.current.tenants.get(number)
        return tenant is not None and tenant.etcd and not tenant.deleted

    def _etcd_keyspaces(self) -> list[int]:
        return [] if self._policy.current is None else list(filter(self._is_etcd, self._policy.current.tenants))

    async def _until(self, what: str, condition: Callable[[], bool]) -> None:
        self.lacks = what
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
