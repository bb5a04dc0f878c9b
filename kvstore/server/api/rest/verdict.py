"""GET /v1/verdict: gathers the members' records for base/verdict. The dashboard's feed shows the same result.

Invariant: all callers share one gathering, and a result is reused for a time that grows with the number of replicas.
           So the cost depends neither on the number of callers nor on the size of the cluster.
Invariant: it needs no quorum, and a member that does not answer delays it by at most RECORD_SECONDS.
"""

import asyncio
from contextlib import suppress
from functools import partial

import msgspec
from aiohttp import web

from kvstore.base import documents
from kvstore.base.documents.verdict import Verdict
from kvstore.base.errors import Code, Invalid, KVError, Unavailable
from kvstore.base.shards import ReplicaRole
from kvstore.base.verdict import TOO_SLOW, Absent, Routed, judge
from kvstore.server.admin.monitoring.observation import Poll
from kvstore.server.api.http.encoding import document
from kvstore.server.api.rest.arguments import query_of
from kvstore.server.service.protocol import Admin, DataService

MEMBERS_SECONDS = 0.4  # for the member list of a node without a meta replica
RECORD_SECONDS = 0.9
RECORD_AGE_SECONDS_MAX = 2.0  # how long a slow member's last record is used while the next is being fetched
REUSE_SECONDS_MIN = 0.5
REPLICAS_A_SECOND = 1_500  # records of replicas that are gathered per second, at most
ANSWER_SECONDS = 5.0  # well above the longest gathering


class VerdictEndpoint:
    def __init__(self, service: DataService, admin: Admin, *, node_name: str) -> None:
        self._service = service
        self._admin = admin
        self._node_name = node_name
        self._verdict: Poll[Verdict] = Poll()
        self._records: dict[str, Poll[documents.Status]] = {}  # by node id
        self._replicas = 0  # in the last verdict

    async def handle(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        return document(request, await self.current(seconds=ANSWER_SECONDS))

    async def current(self, *, seconds: float) -> Verdict:
        """Returns the previous verdict if a new one takes longer than `seconds`. Raises Unavailable without any."""
        poll = self._verdict
        if poll.answer is None or poll.age_seconds >= max(REUSE_SECONDS_MIN, self._replicas / REPLICAS_A_SECOND):
            await poll.refresh(self._gather, seconds=seconds)
        if poll.answer is None:
            raise Unavailable("the members' records are still being gathered")
        return poll.answer

    def close(self) -> None:
        self._verdict.cancel()
        for poll in self._records.values():
            poll.cancel()

    async def _gather(self) -> Verdict:
        members: list[documents.Member] = []
        with suppress(KVError):
            members = await self._admin.members(seconds=MEMBERS_SECONDS)
        others = [one for one in members if one["name"] != self._node_name]
        before = self._records
        self._records = {one["node_id"]: before.pop(one["node_id"], Poll()) for one in others}
        for poll in before.values():
            poll.cancel()
        found = await asyncio.gather(*map(self._record_of, others))
        statuses = [self._admin.status(), *(one for one in found if not isinstance(one, Absent))]
        self._replicas = sum(len(status["shards"]) for status in statuses)
        routes = {
            route.id: Routed(route.leader, [name for name, _, role in route.replicas if role == ReplicaRole.VOTER])
            for route in self._service.routing().routes
        }
        return judge(statuses, [one for one in found if isinstance(one, Absent)], routes, knows_members=bool(members))

    async def _record_of(self, member: documents.Member) -> documents.Status | Absent:
        name, node_id, poll = member["name"], member["node_id"], self._records[member["node_id"]]
        if member["state"] in ("dead", "left"):
            return Absent(name, node_id)
        await poll.refresh(partial(self._fetch, member), seconds=RECORD_SECONDS)
        if poll.answer is not None and poll.age_seconds < RECORD_AGE_SECONDS_MAX:
            return poll.answer
        is_alive = member["state"] == "alive" and (poll.error is None or poll.error.code != Code.UNAVAILABLE)
        return Absent(name, node_id, is_alive, TOO_SLOW if poll.error is None else poll.error.message)

    async def _fetch(self, member: documents.Member) -> documents.Status:
        report = await self._admin.member_report(member["name"], "/v1/status", member["address"])
        try:
            status = documents.checked(report, documents.Status)
        except msgspec.ValidationError as error:
            raise Invalid(f"its status cannot be read: {error}") from None
        if status["node_id"] != member["node_id"]:
            raise Unavailable("another node answers in its name")
        return status
