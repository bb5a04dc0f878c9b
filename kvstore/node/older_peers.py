"""Refuses to start beside a running node that is older than the previous release.

The handshake (server/transport/hello) is what keeps log entries from such a node, whenever it starts. This check stops
a mistaken rolling upgrade at its first node, while that can still go back to its release.

Invariant: it passes before the directory's format is raised, and before a new node joins.
"""

import asyncio
import contextlib

from kvstore.base.errors import Invalid, KVError, StartRefused
from kvstore.base.versions import PREVIOUS, ClusterVersion, order
from kvstore.node.duplicates import ASK_SECONDS
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.config.node import NodeConfig
from kvstore.server.meta.replacement import Membership, other_addresses


async def refuse_older_peers(
    config: NodeConfig, own: Membership | None, peers: PeerClient, version: ClusterVersion
) -> None:
    """Raises StartRefused. `own` is None for a new node. A member also learns from its peers that none is older."""
    if version.at_least(PREVIOUS):
        return

    async def is_older(address: str) -> bool:
        with contextlib.suppress(KVError, TimeoutError):
            async with asyncio.timeout(2 * ASK_SECONDS * config.timeout_scale):
                state = await peers.founding(address)
                if own is not None and state.cluster != own.cluster:
                    return False
                if order(state.version) < order(PREVIOUS):
                    return await _is_before_0_6(peers, address)
                if own is not None:
                    version.learn(PREVIOUS)
        return False

    addresses = config.join if own is None else other_addresses(config, own)
    for address, found in zip(addresses, await asyncio.gather(*map(is_older, addresses)), strict=True):
        if found:
            raise StartRefused(
                f"the node at {address} runs a release before {PREVIOUS}: upgrade every node to {PREVIOUS} first, or "
                "stop them all before you start this release"
            )


async def _is_before_0_6(peers: PeerClient, address: str) -> bool:
    """Only those releases lack this call. Raises KVError."""
    try:
        await peers.admin(address, calls.whereabouts(cluster="", node=""))
    except Invalid:
        return True
    return False
