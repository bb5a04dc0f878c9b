"""Endpoints for archives: followers report and ask for ancestors, restores add them, and operators list or forget."""

import msgspec
from aiohttp import web

from kvstore.base import documents
from kvstore.base.errors import Invalid
from kvstore.base.limits import ARCHIVE_LOCATION_CHARS_MAX, KIB
from kvstore.server.api.http.body import BodyReader, decode_json
from kvstore.server.api.http.encoding import document
from kvstore.server.api.http.identity import principal_of
from kvstore.server.api.rest.arguments import query_of
from kvstore.server.meta.archives import ArchiveReport, RestoredFrom
from kvstore.server.service import shown
from kvstore.server.service.protocol import Archives

_BODY_BYTES_MAX = 128 * KIB  # room for every keyspace
_decode = msgspec.json.Decoder(ArchiveReport).decode
_decode_restored = msgspec.json.Decoder(RestoredFrom).decode


class ArchiveEndpoint:
    def __init__(self, archives: Archives, *, bodies: BodyReader) -> None:
        self._archives = archives
        self._bodies = bodies

    async def listing(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        return document(request, shown.archives(principal_of(request), await self._archives.all()))

    async def report(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        report = decode_json(_decode, await self._bodies.read(request, _BODY_BYTES_MAX, "body"), "body")
        await self._archives.report(report)
        return document(request, documents.ArchiveDone(location=report.location))

    async def ancestors(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        return document(request, await self._archives.ancestors())

    async def note_restore(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        restored = decode_json(_decode_restored, await self._bodies.read(request, _BODY_BYTES_MAX, "body"), "body")
        await self._archives.note_restore(restored)
        return document(request, documents.Ancestors(clusters=restored.clusters))

    async def forget(self, request: web.Request) -> web.Response:
        location = query_of(request, frozenset({"location"})).get("location", b"").decode("utf-8", "replace")
        if not 0 < len(location) <= ARCHIVE_LOCATION_CHARS_MAX:
            raise Invalid(f"location is required, and has at most {ARCHIVE_LOCATION_CHARS_MAX} characters")
        await self._archives.forget(location)
        return document(request, documents.ArchiveDone(location=location))
