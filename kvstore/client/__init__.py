"""The Python client: `Client` for asyncio, and `SyncClient` with the same methods for blocking code.

Read first: client (public API), dispatcher (routing, retries, deadlines), batcher (framing), link (one connection),
subscription (one watch). See docs/client.md for usage and docs/protocol.md for the wire format.

Invariant: this package imports only kvstore.base from the rest of the store.
Invariant: an operation costs one future and one `Pending`, never a task or a timer.
Invariant: time comes from `loop.time()`, randomness from `rng` and the network from a `Connector`, so that the client
           can be simulated.

After changing retries, run tests/client/test_exactly_once.py. Measure the fast path with benchmarks/operations.py.
"""

from kvstore.base.errors import (
    Compacted,
    Conflict,
    DiskFull,
    Forbidden,
    Invalid,
    InvalidResumeToken,
    KeyspaceSuspended,
    KVError,
    NotFound,
    Overloaded,
    QuotaExceeded,
    RateLimited,
    SessionExpired,
    Timeout,
    TooLarge,
    Unauthenticated,
    Unavailable,
)
from kvstore.base.events import Event
from kvstore.base.operations import BatchDone, Cas, Change, Delete, Found, Get, Item, Page, Put, TimedPage
from kvstore.base.shards import Route
from kvstore.client.answers import StaleRead
from kvstore.client.batch import BatchBuilder, BatchConflict
from kvstore.client.client import Client, ReadMode
from kvstore.client.connection import Connection, ConnectionLost, Connector, InvalidEndpoint, WebSocketConnector
from kvstore.client.credentials import InvalidCredentials, TLSError
from kvstore.client.event_buffer import WatchClosed
from kvstore.client.retry import NodeTooOld
from kvstore.client.sync import SyncClient
from kvstore.client.watch import SyncWatch, Watch

__all__ = [
    "BatchBuilder",
    "BatchConflict",
    "BatchDone",
    "Cas",
    "Change",
    "Client",
    "Compacted",
    "Conflict",
    "Connection",
    "ConnectionLost",
    "Connector",
    "Delete",
    "DiskFull",
    "Event",
    "Forbidden",
    "Found",
    "Get",
    "Invalid",
    "InvalidCredentials",
    "InvalidEndpoint",
    "InvalidResumeToken",
    "Item",
    "KVError",
    "KeyspaceSuspended",
    "NodeTooOld",
    "NotFound",
    "Overloaded",
    "Page",
    "Put",
    "QuotaExceeded",
    "RateLimited",
    "ReadMode",
    "Route",
    "SessionExpired",
    "StaleRead",
    "SyncClient",
    "SyncWatch",
    "TLSError",
    "TimedPage",
    "Timeout",
    "TooLarge",
    "Unauthenticated",
    "Unavailable",
    "Watch",
    "WatchClosed",
    "WebSocketConnector",
]
