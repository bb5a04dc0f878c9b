"""What a node knows of its own membership outside its stores, and how it asks to replace its former member.

A node whose directory is lost asks twice: as a dry run before it moves any file, and for real with its new id. The
meta leader makes the same checks both times (admin/members/replacement).

Invariant: a node asks only the cluster that it belonged to, and only for the id that it had there.
"""

import asyncio
import logging
from typing import Protocol

import msgspec

from kvstore.base.errors import KVError, StartedTooEarly, StartRefused
from kvstore.server.config.node import NodeConfig
from kvstore.server.meta.members import MemberRecord

logger = logging.getLogger(__name__)

PAUSE_SECONDS = 0.5


class Former(msgspec.Struct, frozen=True):
    """The member that a node is replacing, and why."""

    node: str
    file: str  # the damaged one, relative to the data directory
    reason: str


class Membership(msgspec.Struct, frozen=True):
    """Invariant: while `replaces` is set, no Raft group has run under the id `node`."""

    cluster: str
    node: str
    name: str
    peers: tuple[str, ...] = ()  # HOST:PORT of some other members
    replaces: Former | None = None
    address: str = ""  # HOST:PORT at which the directory last started; unknown before 0.6
    is_copy: bool = False  # it was refused as one; only an operator clears this (node/duplicates)
    diverged: str = ""  # the evidence that its files have diverged, once the cluster can do without them
    required: tuple[str, ...] | None = None  # protections (node/requirements); None in a file from before 0.7


class ReplacementAnswer(msgspec.Struct, frozen=True):
    """The cluster's answer to a request for a replacement."""

    accepted: bool = False
    obstacle: str = ""
    final: bool = False  # the obstacle will not pass by itself


class ReplacementApi(Protocol):
    async def replace_member(
        self, address: str, *, cluster: str, former: str, member: MemberRecord, dry_run: bool
    ) -> ReplacementAnswer:
        """Raises Unavailable if there is no reply."""


def other_addresses(config: NodeConfig, own: Membership) -> list[str]:
    """Where a node that is not running yet can look for its cluster."""
    known = dict.fromkeys([*own.peers, *config.join, *config.initial_cluster.values()])
    return [address for address in known if address != config.advertise_address]


async def request_replacement(config: NodeConfig, api: ReplacementApi, own: Membership, *, dry_run: bool) -> None:
    """Ask until the cluster accepts. Raises StartRefused with the obstacle, or StartedTooEarly if that may pass."""
    assert own.replaces is not None
    addresses = other_addresses(config, own)
    if not addresses:
        raise StartRefused("it knows no other member (if there is one, name it with --join)")
    member = MemberRecord(own.name, own.node, config.advertise_address, dict(config.labels))
    loop = asyncio.get_running_loop()
    deadline, logged = loop.time() + config.start_timeout_ms / 1_000, ""
    while True:
        answer = await _ask_any(api, addresses, own.cluster, own.replaces.node, member, dry_run)
        if answer.accepted:
            return
        if answer.final:
            raise StartRefused(answer.obstacle)
        if loop.time() >= deadline:
            raise StartedTooEarly(answer.obstacle)
        if answer.obstacle != logged:
            logged = answer.obstacle
            logger.warning("waiting to replace this node's former member: %s", logged)
        await asyncio.sleep(PAUSE_SECONDS)


async def _ask_any(
    api: ReplacementApi, addresses: list[str], cluster: str, former: str, member: MemberRecord, dry_run: bool
) -> ReplacementAnswer:
    """Return the first answer. Its address moves to the front, so that a silent peer delays only one round."""
    failures = []
    for address in list(addresses):
        try:
            answer = await api.replace_member(address, cluster=cluster, former=former, member=member, dry_run=dry_run)
        except KVError as error:
            failures.append(f"{address}: {error.message}")
        else:
            addresses.insert(0, addresses.pop(addresses.index(address)))
            return answer
    return ReplacementAnswer(
        obstacle=f"no member can confirm that the data has other copies ({'; '.join(failures[:3])})"
    )
