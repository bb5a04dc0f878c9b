"""Keeps a restart from turning off a protection that the cluster has required.

Each member stores in its MEMBER file which protections it requires, before it serves anyone. The meta group would be
too late: a node must know before it opens its port, with or without a quorum. server/meta/bootstrap checks a new node.

Invariant: a member starts without a protection that it has required only if an administrator has removed that
           requirement, or a running member lacks it too. So a rollout can be taken back until its last restart, and a
           removal takes effect even for members that were down.
"""

import asyncio
import contextlib
from pathlib import Path

import msgspec

from kvstore.base.errors import KVError, StartRefused
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.config.node import NodeConfig, Phase
from kvstore.server.config.security import PROTECTIONS, flags_for, lacking, named
from kvstore.server.meta.bootstrap import ASK_SECONDS
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.meta.replacement import Membership, other_addresses


async def refuse_weaker_start(config: NodeConfig, own: Membership, policy_file: Path | None, peers: PeerClient) -> None:
    """A directory without a record, such as one of 0.6, must match its peers. Raises StartRefused."""
    if not (missing := lacking(config, PROTECTIONS if own.required is None else own.required)):
        return
    asked = await asyncio.gather(*(_required_at(peers, one, own.cluster) for one in other_addresses(config, own)))
    answers = [one for one in asked if one is not None]
    if own.required is None and not answers:
        answers = [_implied(config, PolicyCache(policy_file, own.cluster))]
    if missing := [one for one in missing if all(one in required for required in answers)]:
        raise StartRefused(
            f"this node's cluster requires {named(missing)}: give it {flags_for(config, missing)}. To turn that off "
            f"on purpose, run `kvctl requirements remove {' '.join(missing)} --data {config.data}`"
        )


async def _required_at(peers: PeerClient, address: str, cluster: str) -> tuple[str, ...] | None:
    """None unless a member answers."""
    with contextlib.suppress(KVError):
        peer = await peers.founding(address)
        if peer.cluster != cluster:
            return None
        if peer.required is not None:
            return peer.required
        call = calls.member_report(name=peer.name, path="/v1/status")  # 0.6 shows only its configuration
        security = (await peers.admin(address, call, seconds=ASK_SECONDS)).report["security"]
        return tuple(one for one in PROTECTIONS if security[one] == Phase.REQUIRE)
    return None


def _implied(config: NodeConfig, cache: PolicyCache) -> tuple[str, ...]:
    """Only a node that has a root token issues credentials. They do not show its --auth-mode."""
    has_credentials = cache.current is not None and cache.current.credentials
    return ("authentication",) if has_credentials and not config.root_tokens else ()


def without_requirement(own: Membership, protection: str) -> Membership:
    return msgspec.structs.replace(own, required=tuple(one for one in own.required or () if one != protection))
