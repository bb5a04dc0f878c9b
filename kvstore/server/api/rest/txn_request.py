"""Runs a request to /v1/txn that has actions: checks its grants, names its messages, runs and signals, and responds.

Invariant: queues and runs are read and written as the caller, with the grants that their own routes need.
"""

import asyncio
import secrets
from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from kvstore.base.limits import Limits
from kvstore.operations import TxnDone
from kvstore.operations.batches import Fence, fenced, unfenced
from kvstore.queues.control import QueueControl
from kvstore.queues.receipts import read_receipt
from kvstore.queues.settings import DEFAULTS, Settings
from kvstore.runs import control
from kvstore.runs.keys import ROOT, prefix_end
from kvstore.runs.transitions import Sequence
from kvstore.server.api.http.identity import caller_of
from kvstore.server.api.rest.arguments import Session
from kvstore.server.api.rest.queue_store import QueueStore
from kvstore.server.api.rest.queues import QueueEndpoint, route_of
from kvstore.server.api.rest.run_requests import now_of
from kvstore.server.api.rest.txn_actions import AckOp, Action, ActionTxn, EnqueueOp, SignalOp
from kvstore.server.api.rest.txn_attempts import Attempts
from kvstore.server.api.rest.txn_plan import Ack, Enqueue, Signal, Start, Step
from kvstore.server.api.rest.workflows import run_of


class ActionRequest:
    def __init__(
        self, request: web.Request, body: bytes, store: QueueStore, session: Session, queues: QueueEndpoint
    ) -> None:
        self._request = request
        self._store = store
        self._session = session
        self._endpoint = queues
        self._digest = blake2b(body).digest()
        self._queues: dict[tuple[str, Settings], QueueControl] = {}
        self._sequence = Sequence()
        self._now: Callable[[], int] = partial(now_of, store.service)

    async def commit(
        self, given: ActionTxn, fence: Fence | None, limits: Limits
    ) -> tuple[TxnDone, dict[int, dict[str, Any]]]:
        """The result of the conditions and operations on keys, and each action's by its place in `then`."""
        store, steps = self._store, []
        store.start_deadline()
        for action in given.actions:
            steps.append(await self._step(action))
            await asyncio.sleep(0)  # a large payload takes time
        attempts = Attempts(
            store, store.keyed(self._session, (self._digest, fence)), fenced(given.txn, fence), steps, limits
        )
        done = unfenced(await attempts.commit(self._now), fence)
        if done.failed is not None:
            return done, {}
        own = len(given.txn.then)
        reported = iter(done.results[own:])
        results = {action.place: step.result(reported) for action, step in zip(given.actions, steps, strict=True)}
        return TxnDone(None, done.results[:own]), results

    async def _step(self, action: Action) -> Step:
        store, (place, one, payload) = self._store, action
        if isinstance(one, AckOp):
            queue = self._queue(one.queue, DEFAULTS)
            return Ack(queue, read_receipt(store.keyspace, queue.name, one.receipt)[0])
        if isinstance(one, EnqueueOp):
            dedup_id = _encoded(one.dedup_id)
            route = route_of(_encoded(one.key), dedup_id, self._session.id)
            queue = self._queue(one.queue, one.settings())
            return Enqueue(await queue.new_message(store, payload, one.delay, dedup_id, route))
        store.service.check_range(store.keyspace, "write", ROOT, prefix_end(ROOT))
        if isinstance(one, SignalOp):
            message = control.new_signal(one.name, payload, one.signal_id or self._default_id(place), 0)
            return Signal(one.id, message, bool(one.signal_id or self._session.id), int(one.run) if one.run else None)
        control.check_input(payload)
        now, sequence = self._sequence.date(self._now())
        run = run_of(self._request, one.id or self._default_id(place), one, now)
        return Start(replace(run, sequence=sequence + 1), payload, one.reuse_id)

    def _queue(self, name: str, settings: Settings) -> QueueControl:
        if (name, settings) not in self._queues:
            self._queues[name, settings] = self._endpoint.queue(self._store, name.encode(), "write", settings)
        return self._queues[name, settings]

    def _default_id(self, place: int) -> str:
        """With an Idempotency-Key, every node derives the same one for a caller's request."""
        if not self._session.id:
            return secrets.token_hex(16)
        subject = caller_of(self._request).name, self._session.id, self._digest, place
        return blake2b(msgspec.msgpack.encode(subject), digest_size=16).hexdigest()


def _encoded(text: str | UnsetType) -> bytes | None:
    return None if text is UNSET else text.encode()
