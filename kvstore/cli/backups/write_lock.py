"""Locks in the cluster that stand in for conditional writes, on S3 servers that have none.

Each manifest has its own lock, held only while it is checked, written and read back. So `archive cut`, `prune` and a
second follower can all run beside a follower, as on any other server.

Invariant: the locks are in a keyspace of their own, and leave no key behind.
Invariant: no request is sent, and no commit succeeds, once its lock may have been lost. A request that was sent earlier
           can still arrive late: the server checks no fencing token.
"""

import functools
import hashlib
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import replace

from kvstore.backups.backup.store import Backend, Lockable, StoreError
from kvstore.base import documents
from kvstore.base.errors import KVError
from kvstore.base.ids import LOCK_KEYSPACE
from kvstore.cli.target import Target
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Rest

LOCK_SECONDS = 30.0  # how long a killed writer keeps its lock
WAIT_SECONDS = 45.0  # outlasts that
MARGIN_SECONDS = 10.0  # of the lock must be left for a request to arrive in


def lock_in_cluster(target: Target, backend: Backend, url: str, rest: Rest | None = None) -> None:
    """Lets `backend`, which was opened from `url`, write even if its server has no conditional writes.

    `Storage` does this for every backend that it opens. With a directory, with conditional writes or for reading, the
    cluster is never asked. Otherwise the commit of each manifest (*.json) takes a lock in LOCK_KEYSPACE, or raises
    StoreError. The first one creates that keyspace, which needs the admin role; later, a write grant on it is enough.

    A follower must leave LOCK_KEYSPACE out of its survey, because each of its cuts changes that keyspace again.
    """
    if isinstance(backend, Lockable):
        backend.lock = functools.partial(_locked, target, url, rest)


@asynccontextmanager
async def writing(target: Target, backend: Backend, url: str, rest: Rest) -> AsyncIterator[None]:
    """For a command that must outlast its endpoints: takes the locks at any node that `rest` has discovered."""
    lock_in_cluster(target, backend, url, rest)
    try:
        yield
    finally:
        lock_in_cluster(target, backend, url)


@contextmanager
def _locked(target: Target, url: str, rest: Rest | None, file_url: str) -> Iterator[Callable[[], None]]:
    """Blocks. Each lock has its own client, so it survives neither its commit nor a replaced cluster."""
    from kvstore.client import SyncClient  # deferred, to keep startup fast
    from kvstore.recipes import JoinTimeout, Lock, LockLost, LockTimeout

    addresses = rest.addresses if rest else target.addresses
    target = replace(target.for_children(), keyspace=LOCK_KEYSPACE, addresses=addresses)
    with ExitStack() as stack:
        try:
            kv = SyncClient.like(target.client())
            assert kv is not None
            stack.enter_context(kv).run(lambda _: _create_keyspace(target))
            name = hashlib.sha256(file_url.encode()).hexdigest()
            lock = stack.enter_context(Lock(kv, name, LOCK_SECONDS, timeout=WAIT_SECONDS))
        except JoinTimeout as error:
            raise StoreError(f"{file_url}: cannot take its lock: {error.message}") from None
        except LockTimeout:
            raise StoreError(f"{file_url}: another writer has held its lock for {WAIT_SECONDS:g} s") from None
        except (KVError, CommandFailed) as error:
            raise StoreError(
                f"{url} has no conditional writes, so writing needs a running cluster, and the admin role or a write "
                f"grant on keyspace {LOCK_KEYSPACE}: {error.message}"
            ) from None

        def check() -> None:
            if lock.remaining < MARGIN_SECONDS:
                raise StoreError(f"{file_url}: its lock in the cluster may have been lost")

        yield check
        try:
            stack.close()
        except LockLost:
            raise StoreError(f"{file_url}: its lock in the cluster may have been lost") from None


async def _create_keyspace(target: Target) -> None:
    async with target.rest() as rest:
        await create_lock_keyspace(rest)


async def create_lock_keyspace(rest: Rest) -> None:
    """Asks first, because a refused attempt is a line in the audit log."""
    if all(row["name"] != LOCK_KEYSPACE for row in await rest.get("/v1/keyspaces", list[documents.Keyspace])):
        await rest.change("PUT", f"/v1/keyspaces/{LOCK_KEYSPACE}", {})
