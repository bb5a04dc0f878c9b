"""Keeps a restart from turning off a protection that the cluster has required.

Each member stores in its MEMBER file which protections it requires, before it serves anyone. The meta group would be
too late: a node must know before it opens its port, with or without a quorum. A new node is checked in `bootstrap`.

Invariant: a member starts without a protection that it has required only if an administrator has removed that
           requirement, or a running member lacks it too. So a rollout can be taken back until its last restart, and a
           removal takes effect even for members that were down.
"""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import msgspec

from kvstore.base.config import NodeConfig
from kvstore.base.errors import KVError, StartRefused
from kvstore.base.security import flags_for, lacking, named
from kvstore.meta.bootstrap import PeerApi
from kvstore.meta.policy_cache import PolicyCache
from kvstore.meta.replacement import Membership, other_addresses


async def refuse_weaker_start(config: NodeConfig, own: Membership, policy_file: Path | None, api: PeerApi) -> None:
    """Raises StartRefused."""
    missing = lacking(config, _remembered(config, own, policy_file))

    async def ask(address: str) -> None:
        with contextlib.suppress(KVError):
            peer = await api.founding(address)
            if peer.cluster == own.cluster and peer.required is not None:
                missing[:] = [one for one in missing if one in peer.required]

    if missing:
        await asyncio.gather(*map(ask, other_addresses(config, own)))
    if missing:
        raise StartRefused(
            f"this node's cluster requires {named(missing)}: give it {flags_for(config, missing)}. To turn that off "
            f"on purpose, first run `kvctl requirements remove {' '.join(missing)}`, with `--data {config.data}` if "
            "no other member is running"
        )


def _remembered(config: NodeConfig, own: Membership, policy_file: Path | None) -> tuple[str, ...]:
    """Without a record, as in a directory from before 0.7, credentials show that the nodes had a root token."""
    if own.required is not None or config.root_tokens:
        return own.required or ()
    policy = PolicyCache(policy_file, own.cluster).current
    return ("authentication",) if policy is not None and policy.credentials else ()


def without_requirement(own: Membership, protection: str) -> Membership:
    return msgspec.structs.replace(own, required=tuple(one for one in own.required or () if one != protection))
