"""The numbers of deleted keyspaces, which the policy keeps as tenants marked `deleted`.

Invariant: a mark is permanent, so one found in any copy of this cluster's policy is true, however old the copy.
"""

from collections.abc import Iterable

import msgspec

from kvstore.operations import Cas, Put
from kvstore.server.meta.members import all_items
from kvstore.server.meta.policy import TENANTS_PREFIX, Policy, Tenant, policy_change
from kvstore.server.state.shard import ShardState

_decode = msgspec.msgpack.Decoder(Tenant).decode


def deleted_in(policy: Policy) -> set[int]:
    return {number for number, tenant in policy.tenants.items() if tenant.deleted}


def read_deleted(meta: ShardState) -> set[int]:
    items = all_items(meta, TENANTS_PREFIX, TENANTS_PREFIX[:-1] + b"0")
    return {int(item.key.removeprefix(TENANTS_PREFIX)) for item in items if _decode(item.value).deleted}


def is_deleted(meta: ShardState, number: int) -> bool:
    found = meta.get(TENANTS_PREFIX + b"%d" % number)
    return found is not None and _decode(found.value).deleted


def tombstone_writes(numbers: Iterable[int]) -> list[Put]:
    """Unconditional writes that mark the keyspaces and raise the policy's version, for offline recovery."""
    return [
        Put(0, write.key, write.value or b"")
        for number in numbers
        for write in policy_change(Policy(), Policy(tenants={number: Tenant(deleted=True)})).operations
        if isinstance(write, Put | Cas)
    ]
