"""Builds the HTTP application from `routes`, its middleware and limits.

The node adds its peer routes through `extra_routes`. Serve the result with `server.ApiRunner`, which enforces the
connection limits.
"""

import time
from collections.abc import Callable, Iterable
from functools import cache, partial

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from kvstore.base.limits import CONNECTIONS_MAX, ETCD_REQUEST_BYTES_MAX, Limits
from kvstore.server.api.access import AccessControl
from kvstore.server.api.dashboard.events import EventsEndpoint
from kvstore.server.api.dashboard.page import WRITES
from kvstore.server.api.http.body import BodyReader, permission
from kvstore.server.api.http.browser_guard import BrowserGuard
from kvstore.server.api.http.identity import AUTHENTICATOR
from kvstore.server.api.http.in_flight import IN_FLIGHT, InFlight
from kvstore.server.api.http.refusal_pace import RefusalPace
from kvstore.server.api.http.server import FRONT_END, FrontEnd
from kvstore.server.api.middleware import Fatal, edge
from kvstore.server.api.openapi import openapi_document
from kvstore.server.api.rest.admin import AdminEndpoint
from kvstore.server.api.rest.archives import ArchiveEndpoint
from kvstore.server.api.rest.backup import BackupEndpoint
from kvstore.server.api.rest.fast_path import DataPath
from kvstore.server.api.rest.keyspaces import KeyspaceEndpoint
from kvstore.server.api.rest.kv import KeyEndpoint
from kvstore.server.api.rest.leases import LeaseEndpoint
from kvstore.server.api.rest.placement import PlacementEndpoint
from kvstore.server.api.rest.queues import QueueEndpoint
from kvstore.server.api.rest.ranges import RangeEndpoint
from kvstore.server.api.rest.requirements import RequirementEndpoint
from kvstore.server.api.rest.restore import RestoreEndpoint
from kvstore.server.api.rest.run_streams import RunStreamEndpoint
from kvstore.server.api.rest.schedules import ScheduleEndpoint
from kvstore.server.api.rest.snapshots import SnapshotEndpoint
from kvstore.server.api.rest.standby import StandbyEndpoint
from kvstore.server.api.rest.tokens import TokenEndpoint
from kvstore.server.api.rest.txn import TxnEndpoint
from kvstore.server.api.rest.watch import WatchEndpoint
from kvstore.server.api.rest.workflows import WorkflowEndpoint
from kvstore.server.api.routes import ROUTES, VALUE, Endpoints, Route
from kvstore.server.api.stream.socket import STREAMS, StreamEndpoint
from kvstore.server.metrics import Metrics
from kvstore.server.resources.long_work import LongWork
from kvstore.server.resources.memory import Memory
from kvstore.server.service.authenticator import Authenticator
from kvstore.server.service.protocol import Admin, DataService
from kvstore.server.transport.peer_dialer import PLAINTEXT, PeerDialer

_PATTERNS = {
    "{keyspace}/{key}": r"{keyspace:[^/]*}/{key:[\s\S]*}",  # a key may contain slashes and line breaks
    "workflows/{keyspace}/{id}": "workflows/{keyspace}/{id:[^/]+}",  # the default pattern excludes braces
    "streams/{name}": "streams/{name:[^/]+}",
    "queues/{keyspace}/{name}": "queues/{keyspace}/{name:[^/]+}",
    "schedules/{keyspace}/{name}": "schedules/{keyspace}/{name:[^/]+}",
}


def build_app(
    service: DataService,
    admin: Admin,
    *,
    limits: Limits,
    metrics: Metrics,
    node_name: str,
    cluster_id: str,
    fatal: Fatal,
    extra_routes: Iterable[web.AbstractRouteDef] = (),
    memory: Memory | None = None,
    connections_max: int = CONNECTIONS_MAX,
    bodies: BodyReader | None = None,
    dialer: PeerDialer = PLAINTEXT,
    dashboard_writes: bool = False,
    guard: BrowserGuard | None = None,
    authenticator: Authenticator | None = None,
    long_work: LongWork | None = None,
    now: Callable[[], float] = time.perf_counter,
) -> web.Application:
    """Build one node's application. `dashboard_writes` lets its dashboard edit; the API accepts writes regardless.

    `fatal` receives any AssertionError or StorageFault from a handler, which is then re-raised. It must stop the node.
    """
    memory, guard, refusals, in_flight = memory or Memory(), guard or BrowserGuard(), RefusalPace(), InFlight()
    bodies = bodies or BodyReader(memory.requests)
    bodies.count_shed = service.count_shed
    streams = StreamEndpoint(
        service, limits=limits, metrics=metrics, node=node_name, cluster=cluster_id, refusals=refusals, now=now,
        memory=memory, long_work=long_work, sites=admin.sites,
    )  # fmt: skip
    access = None if authenticator is None else AccessControl(authenticator, service)
    around = edge(metrics=metrics, fatal=fatal, in_flight=in_flight, guard=guard, access=access, now=now)
    app = _application(around, limits, guard, authenticator)
    app[STREAMS], app[IN_FLIGHT], app[WRITES] = streams, in_flight, dashboard_writes
    fast_path = DataPath(
        service, authenticator, limits=limits, metrics=metrics, in_flight=in_flight, fatal=fatal, guard=guard, now=now
    )
    app[FRONT_END] = FrontEnd(fast_path=fast_path, refusals=refusals, drain_streams=streams.drain)
    endpoints = Endpoints(
        keys=KeyEndpoint(service, limits=limits, bodies=bodies, cluster_id=cluster_id),
        ranges=(ranges := RangeEndpoint(service, limits=limits, cluster_id=cluster_id)),
        leases=LeaseEndpoint(service, limits=limits, bodies=bodies),
        snapshots=SnapshotEndpoint(service, limits=limits, bodies=bodies, time_ms=admin.archives.time_ms),
        watch=(watch := WatchEndpoint(service, limits=limits, bodies=bodies, connections_max=connections_max)),
        workflows=WorkflowEndpoint(service, ranges, watch, limits=limits, bodies=bodies),
        run_streams=RunStreamEndpoint(service, ranges, watch, limits=limits, bodies=bodies),
        schedules=ScheduleEndpoint(service, ranges, limits=limits, bodies=bodies),
        queues=(queues := QueueEndpoint(service, ranges, watch, limits=limits, bodies=bodies)),
        txn=TxnEndpoint(service, queues, limits=limits, bodies=bodies),
        backup=BackupEndpoint(
            service, admin.backups, metrics=metrics, node_name=node_name, cluster_id=cluster_id, dialer=dialer
        ),
        restore=RestoreEndpoint(service, admin.archives, limits=limits, bodies=bodies),
        admin=AdminEndpoint(
            service, admin, limits=limits, metrics=metrics, bodies=bodies, node_name=node_name, cluster_id=cluster_id
        ),
        placement=PlacementEndpoint(admin.placement, bodies=bodies),
        keyspaces=KeyspaceEndpoint(admin.keyspaces, admin.tenants, bodies=bodies),
        archives=ArchiveEndpoint(admin.archives, bodies=bodies),
        standby=StandbyEndpoint(admin.sites, limits=limits, bodies=bodies),
        tokens=TokenEndpoint(admin.credentials, bodies=bodies),
        requirements=RequirementEndpoint(admin.requirements),
        streams=streams,
        events=EventsEndpoint(service, admin, node_name=node_name, cluster_id=cluster_id, writes=dashboard_writes),
        openapi=partial(_serve_description, limits),
    )
    _close_with(app, endpoints)
    _add_routes(app.router, endpoints, limits, extra_routes)
    return app


def _application(
    around: Middleware, limits: Limits, guard: BrowserGuard, authenticator: Authenticator | None
) -> web.Application:
    app = web.Application(middlewares=(around,), client_max_size=limits.request_bytes_max)
    app.on_response_prepare.append(guard.add_headers)
    if authenticator is not None:
        app[AUTHENTICATOR] = authenticator
    return app


def _close_with(app: web.Application, endpoints: Endpoints) -> None:
    app.on_shutdown.extend((endpoints.events.close, endpoints.backup.close, endpoints.watch.close))
    app.on_cleanup.append(endpoints.queues.claims.close)  # later, since a drain lets claims in flight be undone


def _add_routes(
    router: web.UrlDispatcher, endpoints: Endpoints, limits: Limits, extra: Iterable[web.AbstractRouteDef]
) -> None:
    for route in ROUTES.values():
        _add_route(router, route, route.handler(endpoints), limits)
    router.add_routes(extra)


def _add_route(router: web.UrlDispatcher, route: Route, handler: Handler, limits: Limits) -> None:
    path = route.path
    for plain, pattern in _PATTERNS.items():
        path = path.replace(plain, pattern)
    if route.body is VALUE:
        expect = permission(limits.value_bytes_max, deferred_max=ETCD_REQUEST_BYTES_MAX)
    else:
        expect = permission(limits.request_bytes_max)
    router.add_route(route.method, path, handler, expect_handler=expect)
    if route.method == "GET" and not route.streaming and f"HEAD {route.path}" not in ROUTES:
        router.add_route("HEAD", path, handler, expect_handler=expect)


async def _serve_description(limits: Limits, _: web.Request) -> web.Response:
    return web.Response(body=_description(limits), content_type="application/json")


@cache
def _description(limits: Limits) -> bytes:
    """The OpenAPI document, built lazily because it is rarely requested."""
    return msgspec.json.encode(openapi_document(limits))
