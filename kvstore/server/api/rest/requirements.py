"""/v1/requirements: the protections without which the members refuse to start."""

from aiohttp import web

from kvstore.base.errors import Invalid
from kvstore.server.api.http.encoding import document
from kvstore.server.api.rest.arguments import query_of
from kvstore.server.config.security import PROTECTIONS
from kvstore.server.service.protocol import Requirements


class RequirementEndpoint:
    def __init__(self, requirements: Requirements) -> None:
        self._requirements = requirements

    async def listing(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        return document(request, await self._requirements.describe())

    async def remove(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        if (protection := request.match_info["name"]) not in PROTECTIONS:
            raise Invalid(f"the protections are {', '.join(PROTECTIONS)}")
        return document(request, await self._requirements.remove(protection))
