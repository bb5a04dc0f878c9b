"""Chooses the branches of a read-only transaction whose ranges may be too long for one step of the shard.

Invariant: the whole transaction is validated and authorized first, and everything is then read at that revision.
"""

from msgspec.structs import replace

from kvstore.operations import Compare
from kvstore.operations.etcd import CompareRange, NestedDone, NestedTxn, Range, steps_of
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.ranges import further_part
from kvstore.server.api.etcd.rpc import Call
from kvstore.server.state.conditional import satisfies


def reads_single_keys(txn: NestedTxn) -> bool:
    return all(step.end == step.key + b"\0" for step in steps_of(txn) if isinstance(step, Range | CompareRange))


async def choose(batcher: Batcher, call: Call, txn: NestedTxn, *, serializable: bool) -> NestedDone:
    """The transaction's result, with None for each range, which the caller reads separately."""
    skipped = NestedTxn(0, [], [], [txn])  # checked, but not run
    revision: int = (await batcher.read(call, skipped, serializable=serializable)).revision
    slices = call.slices()

    async def holds(compare: Compare) -> bool:
        end = compare.end if isinstance(compare, CompareRange) else compare.key + b"\0"
        read, empty = Range(0, compare.key, end, revision=revision, keys_only=compare.target != "value"), True
        while True:
            part = await further_part(batcher, call, read, slices, serializable=serializable)
            if not all(satisfies(getattr(one, compare.target), compare) for one in part.items):
                return False
            empty = empty and not part.items
            if part.cursor is None:
                return not empty or satisfies(0, compare)
            read = replace(read, start=part.cursor)

    async def follow(txn: NestedTxn) -> NestedDone:
        succeeded = True
        for condition in txn.conditions:
            succeeded = succeeded and await holds(condition)
        branch = txn.then if succeeded else txn.otherwise
        if any(isinstance(step, Range) and step.revision > revision for step in branch):
            raise errors.FUTURE_REVISION()
        return NestedDone(
            revision, succeeded, [await follow(one) if isinstance(one, NestedTxn) else None for one in branch]
        )

    return await follow(txn)
