"""Asks whether a write that found no room would pass now, without making it."""

from contextlib import suppress

from kvstore.base.errors import DiskFull, Forbidden
from kvstore.client import lease_calls
from kvstore.client.connection import Connection, Connector, WebSocketConnector
from kvstore.client.dispatch.runtime import Runtime
from kvstore.client.dispatch.submitter import Submitter
from kvstore.client.features import conditional
from kvstore.client.refusals import REFUSALS, Origin, Refusal
from kvstore.operations import Put
from kvstore.operations.begun_work import probe_for
from kvstore.operations.leases import GrantLease
from kvstore.operations.traits import Operation
from kvstore.wire.stream import LINEARIZABLE

PROBE_SECONDS = 4.0  # less than the pause after a refusal, so that the dispatcher reports it at once
PROBE_LEASE_MS = 1_000


async def probe(submitter: Submitter, error: DiskFull, key: bytes) -> None:
    """Raise what the refused write would get now. A put of `key` stands for a write of another process.

    The refused client may be closed or on another loop. If `submitter` cannot ask for it, a new one like it does.
    """
    own = submitter.dispatcher.origin
    causes = [error, *error.detail] if isinstance(error.detail, list) else [error]  # `put_many` has each key's
    known = (REFUSALS[one] for one in causes if isinstance(one, DiskFull) and one in REFUSALS)
    origin, operation = next(known, Refusal(own, Put(0, key, b"")))
    if origin is own:
        return await _send(submitter, operation)
    if (origin.endpoints, origin.keyspace) == (own.endpoints, own.keyspace):
        with suppress(Forbidden):
            return await _send(submitter, operation)
    runtime = Runtime(
        origin.endpoints,
        keyspace=origin.keyspace,
        connector=_connector_like(origin),
        rng=submitter.runtime.rng,
        waiting_max=1,
    )
    try:
        await _send(Submitter(runtime, timeout=PROBE_SECONDS, read_mode_ms=LINEARIZABLE), operation)
    finally:
        await runtime.close()


async def _send(submitter: Submitter, operation: Operation) -> None:
    if type(operation) is GrantLease:  # it has no conditional form, but such a lease ends by itself
        await lease_calls.grant(submitter, PROBE_LEASE_MS, PROBE_SECONDS)
    else:
        await conditional.send(submitter, probe_for(operation), PROBE_SECONDS)


def _connector_like(origin: Origin) -> Connector:
    if isinstance(origin.connector, WebSocketConnector):
        return WebSocketConnector(origin.connector._credentials, keyspace=origin.keyspace)
    return _Borrowed(origin.connector)


class _Borrowed:
    """A simulation's connector, which its own client closes."""

    def __init__(self, connector: Connector) -> None:
        self._connector = connector

    async def dial(self, address: str) -> Connection:
        return await self._connector.dial(address)

    async def close(self) -> None:
        pass
