"""/v1/schedules/{keyspace}: list, create, show, pause, resume and delete the schedules of workflows.

Invariant: as with runs, everything is read and written as the caller, who needs a grant on all of `workflows/`.
"""

import secrets

from aiohttp import web

from kvstore.runs import schedule_control
from kvstore.runs.limits import LIST_SCHEDULES_MAX
from kvstore.runs.views import to_json
from kvstore.server.api.http.encoding import document
from kvstore.server.api.rest.arguments import decode_percent, integer_in, segment_of
from kvstore.server.api.rest.run_documents import PutSchedule
from kvstore.server.api.rest.run_requests import PAGE_DEFAULT, RunRequests, text_of
from kvstore.server.api.rest.run_store import RunStore


class ScheduleEndpoint(RunRequests):
    async def listing(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "read", "prefix", "cursor", "limit")
        filters = {name: text_of(query[name], name) for name in ("prefix", "cursor") if name in query}
        limit = integer_in(query, "limit", PAGE_DEFAULT, low=1, high=LIST_SCHEDULES_MAX)
        return document(request, to_json(await schedule_control.list_page(store, limit=limit, **filters)))

    async def show(self, request: web.Request) -> web.Response:
        store, _ = self._begin(request, "read")
        return document(request, to_json(await schedule_control.describe(store, _name(request))))

    async def put(self, request: web.Request) -> web.Response:
        store, body = self._begin_write(request), await self._body(request, PutSchedule)
        info, created = await schedule_control.put(
            store, _name(request), body.definition(), body.payload(), seed=secrets.token_hex(8), now=self._now()
        )
        return document(request, to_json(info), status=201 if created else 200)

    async def pause(self, request: web.Request) -> web.Response:
        return await self._set_paused(request, True)

    async def resume(self, request: web.Request) -> web.Response:
        return await self._set_paused(request, False)

    async def delete(self, request: web.Request) -> web.Response:
        store, name = self._begin_write(request), _name(request)
        await self._bodies.require_empty(request)
        return document(request, {"name": name, "deleted": await schedule_control.delete(store, name)})

    async def _set_paused(self, request: web.Request, paused: bool) -> web.Response:
        store = self._begin_write(request)
        await self._bodies.require_empty(request)
        info = await schedule_control.set_paused(store, _name(request), paused, now=self._now())
        return document(request, to_json(info))

    def _begin_write(self, request: web.Request) -> RunStore:
        return self._begin(request, "write")[0]


def _name(request: web.Request) -> str:
    return text_of(decode_percent(segment_of(request, 4), "schedule name"), "schedule name")
