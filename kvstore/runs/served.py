"""Which workflows the workers of a keyspace serve, including the workers that have left it while it is idle.

A worker of several keyspaces marks each of its workflows with a digest of them all. A later worker overwrites the
marks, so a workflow that it has dropped ends up alone under the earlier digest.
"""

import hashlib
from collections.abc import Collection

from kvstore.operations import Put
from kvstore.runs import keys, queries
from kvstore.runs.store import Store, scan

MARKS_MAX = 1_000  # they are written in one transaction


def marks(workflows: Collection[str]) -> list[Put]:
    digest = hashlib.sha256(ascii(sorted(workflows)).encode()).hexdigest()[:16].encode()
    return [Put(0, keys.SERVED + keys.escape_name(name), digest) for name in sorted(workflows)[:MARKS_MAX]]


async def by_worker(store: Store) -> list[set[str]]:
    """The workflows of each registered worker, and of each kind of worker that has left marks."""
    marked: dict[bytes, set[str]] = {}
    async for item in scan(store, keys.SERVED):
        if name := keys.unescape(item.key.removeprefix(keys.SERVED)):
            marked.setdefault(item.value, set()).add(name)
    return [*(set(info.workflows) for info in (await queries.workers(store)).values()), *marked.values()]
