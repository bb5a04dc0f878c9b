"""Reads and changes a cluster's role and a standby's progress, through /v1/standby.

Invariant: a change fails with CONFLICT unless this ledger has made, or read, the one before it.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import msgspec

from kvstore.base import documents
from kvstore.base.errors import KVError, UpgradePending
from kvstore.base.ids import LOCK_KEYSPACE
from kvstore.base.site import TRANSITIONS, AppliedCut, Event, Following, SiteChange
from kvstore.remote.failure import TEMPORARY, CommandFailed
from kvstore.remote.rest import Rest
from kvstore.system.retries import retry

PATIENCE_SECONDS = 60.0
PAUSE_SECONDS = 0.2


async def patiently[T](attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat an idempotent request through an election or a restart. Raises CommandFailed."""
    return await retry(
        attempt,
        CommandFailed,
        when=lambda failed: failed.code in TEMPORARY and failed.fields.get("reason") != UpgradePending.reason,
        pause=lambda *_: PAUSE_SECONDS,
        seconds=PATIENCE_SECONDS,
    )


async def persistently[T](attempt: Callable[[], Awaitable[T]]) -> T:
    """Like `patiently`, for the calls of an `archive.cluster.Cluster`. Raises KVError."""

    def may_pass(error: KVError) -> bool:
        return error.code.name in TEMPORARY

    return await retry(attempt, KVError, when=may_pass, pause=lambda *_: PAUSE_SECONDS, seconds=PATIENCE_SECONDS)


class Ledger:
    """Call `open` first. The coroutines raise CommandFailed."""

    def __init__(self, rest: Rest) -> None:
        self.rest = rest
        self._changing = asyncio.Lock()
        self.cluster = ""
        self.role = "active"
        self.epoch = self.turn = self.since_ms = self.period = 0
        self.can_pair = False  # every member supports that
        self.paired = ""  # these four are as of the last `read`
        self.own: tuple[str, ...] = ()
        self.obstacle = ""  # why it is not promotable
        self.unfinished: list[str] = []  # the keyspaces that hold a part of a cut
        self.following: Following | None = None
        self.cuts: dict[int, AppliedCut] = {}  # by keyspace number

    async def open(self) -> None:
        routes = await self.rest.routes()
        self.cluster = routes["cluster_id"]
        await self.read()

    async def read(self) -> None:
        async with self._changing:
            status = await self.get("/v1/standby", documents.Standby)
            self.role, self.epoch, self.turn = status["role"], status["epoch"], status["turn"]
            self.since_ms, self.period, self.can_pair = status["since_ms"], status.get("period", 0), "ticket" in status
            self.paired, self.own = status.get("paired") or "", tuple(status.get("own", ()))
            self.obstacle = "" if status["promotable"] else status.get("obstacle") or "it is not promotable"
            self.following = msgspec.convert(status["following"], Following | None)
            rows = status["keyspaces"]
            self.cuts = {row["number"] or 0: msgspec.convert(row["cut"], AppliedCut) for row in rows if row["cut"]}
            self.unfinished = sorted(row["name"] for row in rows if row["state"] in ("applying", "loading"))

    async def change(self, **fields: Any) -> None:
        """Takes the fields of a SiteChange."""
        async with self._changing:
            change = SiteChange(turn=self.turn + 1, id=secrets.token_hex(8), **fields)
            send = partial(self.rest.change, "POST" if change.is_report else "PATCH", "/v1/standby", change)
            answer = await patiently(lambda: send(kind=documents.SiteChanged))
            self.role, self.epoch, self.turn = answer["role"], answer["epoch"], change.turn
            self.following = change.following or self.following
            self.cuts |= {one.keyspace: one.cut for one in change.cuts}

    async def transit(self, event: Event, **fields: Any) -> None:
        await self.change(role=TRANSITIONS[event].after, **fields)

    async def get[T](self, path: str, kind: type[T]) -> T:
        return await patiently(partial(self.rest.get, path, kind))

    async def time_ms(self) -> int:
        return (await patiently(self.rest.routes))["time_ms"]

    async def keyspaces(self) -> dict[str, documents.Keyspace]:
        """By name, without the one that each site has for itself."""
        rows = await self.get("/v1/keyspaces", list[documents.Keyspace])
        return {row["name"]: row for row in rows if row["name"] != LOCK_KEYSPACE}
