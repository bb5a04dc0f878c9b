"""Divides a transaction among the shards that it touches, and combines their votes into its result."""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from kvstore.base.errors import TooLarge
from kvstore.base.shards import Route
from kvstore.operations import DeleteRange, Failure, Item, Page, RangeDeleted, Scan, Txn, TxnDone
from kvstore.operations.clipping import Clipped, clip
from kvstore.operations.traits import footprint
from kvstore.operations.two_phase import PENDING, BranchResults, Prepared
from kvstore.server.router.attempts import error_of_failure
from kvstore.server.service.shards import Shards

TXN_SHARDS_MAX = 256
STEP_ACCESSES = 2_000  # examined per event loop iteration


class Part(NamedTuple):
    route: Route
    clipped: Clipped


async def divide(shards: Shards, keyspace: int, txn: Txn) -> list[Part]:
    """The parts in key order, from one version of the routing table. Raises StaleRoute or TooLarge."""
    ranges = sorted([(access.start, access.end) for access in footprint(txn)])
    routes: list[Route] = []
    for start, end in ranges:
        reached = routes[-1].end if routes else b""
        if routes and (not reached or (start < reached and b"" < end <= reached)):
            continue
        routes += shards.routes(keyspace, max(start, reached), end)
    if len(routes) > TXN_SHARDS_MAX:
        raise TooLarge(f"the transaction spans {len(routes)} shards; at most {TXN_SHARDS_MAX} are allowed")
    parts = []
    for route in routes:
        parts.append(Part(route, clip(txn, route.start, route.end)))
        if len(parts) % max(1, STEP_ACCESSES // len(ranges)) == 0:
            await asyncio.sleep(0)
    return parts


def combine(txn: Txn, parts: Sequence[Part], votes: Sequence[Prepared]) -> TxnDone:
    """Raises KVError if the branch that the conditions select cannot be committed."""
    pairs = [(part.clipped, vote) for part, vote in zip(parts, votes, strict=True)]
    failed = min([clipped.conditions[vote.failed] for clipped, vote in pairs if vote.failed is not None], default=None)
    operations = txn.then if failed is None else txn.otherwise
    pieces: list[BranchResults] = [[] for _ in operations]
    for clipped, vote in pairs:
        indexes, branch = (clipped.then, vote.then) if failed is None else (clipped.otherwise, vote.otherwise)
        if isinstance(branch, Failure):
            raise error_of_failure(branch)
        for index, result in zip(indexes, branch, strict=True):
            pieces[index].append(result)
    results: BranchResults = []
    for operation, found in zip(operations, pieces, strict=True):
        if isinstance(operation, Scan):
            results.append(_page(operation, [one for one in found if isinstance(one, Page)]))
        elif isinstance(operation, DeleteRange):
            results.append(_deleted(operation, sum(one.deleted for one in found if isinstance(one, RangeDeleted))))
        else:  # the home shard of a LeasedPut's lease adds a None
            results.append(next((one for one in found if one is not None), None))
    return TxnDone(failed, results)


def _page(scan: Scan, pages: list[Page]) -> Page:
    revision = max([page.revision for page in pages], default=0)
    items: list[Item] = []
    size = 0
    for page in reversed(pages) if scan.reverse else pages:
        for item in page.items:
            if len(items) == scan.limit or size >= scan.bytes_max:
                return Page(items, items[-1].key if scan.reverse else item.key, revision)
            items.append(item)
            size += len(item.key) + len(item.value)
        if page.cursor is not None:  # the next shard's keys would leave a gap
            return Page(items, page.cursor, revision)
    return Page(items, None, revision)


def _deleted(operation: DeleteRange, count: int) -> RangeDeleted:
    if count > operation.limit:
        raise TooLarge(f"a range delete in the transaction covers {count} keys; its limit is {operation.limit}")
    return RangeDeleted(count, PENDING if count else 0, None)
