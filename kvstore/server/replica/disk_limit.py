"""Decides which writes a leader with a full disk admits: those that add no data, and the way out on an overdraft.

The node measures its disk once a second, and could fill it in that time. So each measurement lends only a small part of
the overdraft, and the next one sees what became of that.

Invariant: the meta group is never refused. Only nodes write to it, and it holds the remedies: revoking a token,
           deleting a keyspace, fencing a site.
Invariant: what is admitted on the overdraft fits on the disk, also once it is flushed.
"""

from collections.abc import Sequence

from kvstore.base.errors import DiskFull, KVError, TooLarge
from kvstore.base.ids import META_SHARD
from kvstore.operations import Mutation, traits
from kvstore.operations.begun_work import may_overdraw_disk
from kvstore.operations.leases import GrantLease
from kvstore.server.replica.environment import Environment
from kvstore.server.state.shard import ShardState

LENT_DIVISOR = 16  # a write takes space in three files, and up to five leaders may be lending this disk's space
OPERATION_BYTES = 256  # stored for each operation beyond its keys and values, such as its result


def pass_full_disk(
    environment: Environment, state: ShardState, operations: Sequence[Mutation], size: int
) -> KVError | None:
    """Charge a frame of `size` bytes to the overdraft if it needs that, or return its refusal."""
    if state.descriptor.id == META_SHARD or not any(map(traits.adds_data, operations)):
        return None
    space, size = environment.disk_space, size + OPERATION_BYTES * traits.count(operations)
    is_etcd = state.settings is not None and state.settings.etcd
    lendable = space.overdraft_bytes // LENT_DIVISOR - space.lent_bytes

    def is_refused(operation: traits.Operation) -> bool:
        if is_etcd and type(operation) is GrantLease:  # etcd's clients expect NOSPACE for a grant too
            return True
        return traits.adds_data(operation) and not (lendable > 0 and may_overdraw_disk(operation))

    full = DiskFull(f"the disk of {environment.config.name} is nearly full: {space.shortage}")
    if error := traits.over_limit(operations, is_refused, full):
        return error
    if size > lendable:  # clients divide a frame on TOO_LARGE, and its smaller writes may fit
        return full if len(operations) == 1 else TooLarge(f"{full.message}; send fewer operations in a frame")
    space.lent_bytes += size
    return None
