"""Gives the keys of an interrupted restore the TTLs of the cut that completes it.

A TTL changes without a revision, so two cuts can have the same record with different TTLs. The nodes skip a record that
they already hold, and would keep the TTL of the earlier attempt.

Invariant: only a key whose stored record is the cut's is changed.
"""

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING

from kvstore.operations import Item
from kvstore.operations.snapshots import Lifetime
from kvstore.remote.overload import patiently

if TYPE_CHECKING:
    from kvstore.client import Client


async def reset_ttls(client: Client, wanted: Iterator[tuple[Item, Lifetime]], page_keys: int) -> None:
    """`wanted` is in key order. Raises KVError."""
    cursor: bytes | None = b""
    while cursor is not None:
        page = await patiently(lambda: client.scan_page(start=cursor, limit=page_keys, ttls=True))  # noqa: B023
        changes = []
        for found, left_ms in zip(page.items, page.ttls_ms, strict=True):
            item, (ttl_ms, lease) = next((pair for pair in wanted if pair[0].key >= found.key), (None, (0, 0)))
            same = item is not None and (item.key, item.mod_revision) == (found.key, found.mod_revision)
            if same and not lease and (ttl_ms or left_ms):
                changes.append((found.key, ttl_ms / 1_000 or None))
        await asyncio.gather(*(patiently(partial(client.set_ttl, key, seconds)) for key, seconds in changes))
        cursor = page.cursor
