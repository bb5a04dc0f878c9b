"""Builds the HTTP application from its route table, middleware and limits.

The node adds its peer routes through `extra_routes`. Serve the result with `server.ApiRunner`, which enforces the
connection limits.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import cache

import msgspec
from aiohttp import web

from kvstore.api.access import AccessControl
from kvstore.api.dashboard import page
from kvstore.api.dashboard.events import EventsEndpoint
from kvstore.api.http.body import BodyReader, permission
from kvstore.api.http.browser_guard import BrowserGuard
from kvstore.api.http.identity import AUTHENTICATOR
from kvstore.api.http.in_flight import IN_FLIGHT, InFlight
from kvstore.api.http.refusal_pace import RefusalPace
from kvstore.api.http.server import FRONT_END, FrontEnd
from kvstore.api.middleware import Fatal, edge
from kvstore.api.rest.admin import AdminEndpoint
from kvstore.api.rest.backup import BackupEndpoint
from kvstore.api.rest.fast_path import DataPath
from kvstore.api.rest.keyspaces import KeyspaceEndpoint
from kvstore.api.rest.kv import KeyEndpoint
from kvstore.api.rest.leases import LeaseEndpoint
from kvstore.api.rest.openapi import openapi_document
from kvstore.api.rest.placement import PlacementEndpoint
from kvstore.api.rest.ranges import RangeEndpoint
from kvstore.api.rest.restore import RestoreEndpoint
from kvstore.api.rest.snapshots import SnapshotEndpoint
from kvstore.api.rest.tokens import TokenEndpoint, whoami
from kvstore.api.rest.txn import TxnEndpoint
from kvstore.api.rest.watch import WatchEndpoint
from kvstore.api.rest.workflows import WorkflowEndpoint
from kvstore.api.stream.socket import STREAMS, StreamEndpoint
from kvstore.base.limits import ETCD_VALUE_BYTES_MAX, Limits
from kvstore.base.metrics import Metrics
from kvstore.service.authenticator import Authenticator
from kvstore.service.protocol import Admin, DataService
from kvstore.transport.peer_dialer import PLAINTEXT, PeerDialer

WITHOUT_HEAD = ("/v1/stream", "/v1/events", "/v1/watch/{keyspace}", "/v1/shards/{id}/backup")
"""Routes with a streaming response."""

KEY_PATH = r"{keyspace:[^/]*}/{key:[\s\S]*}"
"""A key may contain slashes and line breaks. arguments.address_of decodes it from the raw path."""

RUN_PATH = "/v1/workflows/{keyspace}/{id:[^/]+}"  # the default pattern excludes braces

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A route. `operation` is its OpenAPI operationId."""

    method: str
    path: str
    operation: str
    handler: Handler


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
    bodies: BodyReader | None = None,
    dialer: PeerDialer = PLAINTEXT,
    dashboard_writes: bool = False,
    guard: BrowserGuard | None = None,
    authenticator: Authenticator | None = None,
    now: Callable[[], float] = time.perf_counter,
) -> web.Application:
    """Build one node's application.

    `dashboard_writes` enables editing in the dashboard; the API accepts writes regardless. `fatal` receives any
    AssertionError or StorageFault from a handler and must stop the process. The error is then re-raised.
    """
    bodies, guard = bodies or BodyReader(), guard or BrowserGuard()
    bodies.count_shed = service.count_shed
    refusals, in_flight = RefusalPace(), InFlight()
    streams = StreamEndpoint(
        service, limits=limits, metrics=metrics, node=node_name, cluster=cluster_id, refusals=refusals, now=now
    )
    access = None if authenticator is None else AccessControl(authenticator, service)
    around = edge(metrics=metrics, fatal=fatal, in_flight=in_flight, guard=guard, access=access, now=now)
    app = web.Application(middlewares=(around,), client_max_size=limits.request_bytes_max)
    app.on_response_prepare.append(guard.add_headers)
    if authenticator is not None:
        app[AUTHENTICATOR] = authenticator
    app[STREAMS], app[IN_FLIGHT] = streams, in_flight
    fast_path = DataPath(
        service, authenticator, limits=limits, metrics=metrics, in_flight=in_flight, fatal=fatal, guard=guard, now=now
    )
    app[FRONT_END] = FrontEnd(fast_path=fast_path, refusals=refusals, drain_streams=streams.drain)
    events = EventsEndpoint(service, admin, node_name=node_name, cluster_id=cluster_id, writes=dashboard_writes)
    backup = BackupEndpoint(
        service,
        admin.backups,
        metrics=metrics,
        node_name=node_name,
        cluster_id=cluster_id,
        dialer=dialer,
    )
    app.on_shutdown.extend((events.close, backup.close))

    _add_keys(app, KeyEndpoint(service, limits=limits, bodies=bodies, cluster_id=cluster_id), limits)
    _add_data_routes(app, service, limits, bodies, cluster_id)
    for endpoint in _endpoints(
        AdminEndpoint(
            service, admin, limits=limits, metrics=metrics, bodies=bodies, node_name=node_name, cluster_id=cluster_id
        ),
        PlacementEndpoint(admin.placement, bodies=bodies),
        KeyspaceEndpoint(admin.keyspaces, admin.tenants, bodies=bodies),
        TokenEndpoint(admin.credentials, bodies=bodies),
        backup,
        streams,
        events,
    ):
        _add_endpoint(app, endpoint, limits)
    _add_description(app, limits)
    app.add_routes(extra_routes)
    return app


def _add_endpoint(app: web.Application, endpoint: Endpoint, limits: Limits) -> None:
    app.router.add_route(
        endpoint.method, endpoint.path, endpoint.handler, expect_handler=permission(limits.request_bytes_max)
    )
    if endpoint.method == "GET" and endpoint.path not in WITHOUT_HEAD:
        app.router.add_route("HEAD", endpoint.path, endpoint.handler)


def _add_description(app: web.Application, limits: Limits) -> None:
    async def description(_: web.Request) -> web.Response:
        return web.Response(body=_description(limits), content_type="application/json")

    app.router.add_get("/openapi.json", description)


def _add_keys(app: web.Application, endpoint: KeyEndpoint, limits: Limits) -> None:
    """The routes of a single key."""
    keys = app.router.add_resource(f"/v1/kv/{KEY_PATH}")
    keys.add_route("GET", endpoint.get)
    keys.add_route("HEAD", endpoint.get)
    keys.add_route(
        "PUT", endpoint.put, expect_handler=permission(limits.value_bytes_max, deferred_max=ETCD_VALUE_BYTES_MAX)
    )
    keys.add_route("DELETE", endpoint.delete)


def _add_data_routes(
    app: web.Application, service: DataService, limits: Limits, bodies: BodyReader, cluster_id: str
) -> None:
    ranges = RangeEndpoint(service, limits=limits, cluster_id=cluster_id)
    snapshots = SnapshotEndpoint(service, limits=limits, bodies=bodies)
    txn = TxnEndpoint(service, limits=limits, bodies=bodies)
    leases = LeaseEndpoint(service, limits=limits, bodies=bodies)
    keys = KeyEndpoint(service, limits=limits, bodies=bodies, cluster_id=cluster_id)
    watch = WatchEndpoint(service, limits=limits, bodies=bodies)
    workflows = WorkflowEndpoint(service, ranges, limits=limits, bodies=bodies)
    app.on_shutdown.append(watch.close)
    for endpoint in (
        Endpoint("GET", "/v1/kv/{keyspace}", "scan", ranges.scan),
        Endpoint("DELETE", "/v1/kv/{keyspace}", "deleteRange", ranges.delete),
        Endpoint(
            "POST", "/v1/restore/{keyspace}", "restore", RestoreEndpoint(service, limits=limits, bodies=bodies).restore
        ),
        Endpoint("POST", "/v1/batch/{keyspace}", "batch", txn.batch),
        Endpoint("POST", "/v1/txn/{keyspace}", "txn", txn.txn),
        Endpoint("POST", "/v1/leases/{keyspace}", "grantLease", leases.grant),
        Endpoint("GET", "/v1/leases/{keyspace}", "listLeases", leases.listing),
        Endpoint("GET", "/v1/leases/{keyspace}/{id}", "inspectLease", leases.inspect),
        Endpoint("POST", "/v1/leases/{keyspace}/{id}/renew", "renewLease", leases.renew),
        Endpoint("DELETE", "/v1/leases/{keyspace}/{id}", "revokeLease", leases.revoke),
        Endpoint("POST", "/v1/snapshots/{keyspace}", "takeSnapshot", snapshots.take),
        Endpoint("PUT", "/v1/snapshots/{keyspace}", "renewSnapshot", snapshots.renew),
        Endpoint("DELETE", "/v1/snapshots/{keyspace}", "releaseSnapshot", snapshots.release),
        Endpoint("GET", f"/v1/ttl/{KEY_PATH}", "getTtl", keys.get_ttl),
        Endpoint("PUT", f"/v1/ttl/{KEY_PATH}", "setTtl", keys.set_ttl),
        Endpoint("DELETE", f"/v1/ttl/{KEY_PATH}", "removeTtl", keys.remove_ttl),
        Endpoint("POST", f"/v1/incr/{KEY_PATH}", "incr", keys.incr),
        Endpoint("GET", f"/v1/history/{KEY_PATH}", "history", keys.history),
        Endpoint("GET", "/v1/watch/{keyspace}", "watch", watch.handle),
        Endpoint("POST", "/v1/watch/{keyspace}", "resumeWatch", watch.handle),
        Endpoint("GET", "/v1/workflows/{keyspace}", "listRuns", workflows.listing),
        Endpoint("POST", "/v1/workflows/{keyspace}", "startRun", workflows.start),
        Endpoint("GET", RUN_PATH, "showRun", workflows.show),
        Endpoint("DELETE", RUN_PATH, "deleteRun", workflows.delete),
        Endpoint("POST", f"{RUN_PATH}/signal", "signalRun", workflows.signal),
        Endpoint("POST", f"{RUN_PATH}/cancel", "cancelRun", workflows.cancel),
        Endpoint("POST", f"{RUN_PATH}/retry", "retryRun", workflows.retry),
    ):
        _add_endpoint(app, endpoint, limits)


@cache
def _description(limits: Limits) -> bytes:
    """The OpenAPI document, built lazily because it is rarely requested."""
    return msgspec.json.encode(openapi_document(limits))


def _endpoints(
    admin: AdminEndpoint,
    placement: PlacementEndpoint,
    keyspaces: KeyspaceEndpoint,
    tokens: TokenEndpoint,
    backup: BackupEndpoint,
    streams: StreamEndpoint,
    events: EventsEndpoint,
) -> tuple[Endpoint, ...]:
    """All routes except the data routes and /openapi.json."""
    return (
        Endpoint("GET", "/v1/routes", "listRoutes", admin.routes),
        Endpoint("GET", "/v1/keyspaces", "listKeyspaces", keyspaces.listing),
        Endpoint("PATCH", "/v1/keyspaces/{name}", "updateKeyspace", keyspaces.update),
        Endpoint("PUT", "/v1/keyspaces/{name}", "createKeyspace", keyspaces.create),
        Endpoint("DELETE", "/v1/keyspaces/{name}", "deleteKeyspace", keyspaces.delete),
        Endpoint("GET", "/v1/members", "listMembers", admin.members),
        Endpoint("POST", "/v1/members", "joinMember", admin.join),
        Endpoint("DELETE", "/v1/members/{name}", "removeMember", admin.remove_node),
        Endpoint("GET", "/v1/shards", "listShards", admin.shards),
        Endpoint("POST", "/v1/shards/{id}/transfer", "transferLeadership", admin.transfer),
        Endpoint("POST", "/v1/shards/{id}/split", "splitShard", admin.split),
        Endpoint("POST", "/v1/shards/{id}/merge", "mergeShard", admin.merge),
        Endpoint("POST", "/v1/shards/{id}/check", "checkShard", admin.check),
        Endpoint("POST", "/v1/shards/{id}/replicas", "addReplica", admin.add_replica),
        Endpoint("DELETE", "/v1/shards/{id}/replicas/{node}", "removeReplica", admin.remove_replica),
        Endpoint("GET", "/v1/shards/{id}/backup", "backupShard", backup.backup),
        Endpoint("POST", "/v1/shards/scatter", "scatterShards", placement.scatter),
        Endpoint("GET", "/v1/operators", "listOperators", admin.operators),
        Endpoint("DELETE", "/v1/operators/{id}", "cancelOperator", placement.cancel_operator),
        Endpoint("GET", "/v1/members/{name}/drain", "drainProgress", placement.drain_progress),
        Endpoint("POST", "/v1/members/{name}/drain", "drainMember", placement.drain),
        Endpoint("DELETE", "/v1/members/{name}/drain", "undrainMember", placement.undrain),
        Endpoint("POST", "/v1/members/{name}/defrag", "defragmentMember", admin.defrag),
        Endpoint("GET", "/v1/tokens", "listTokens", tokens.listing),
        Endpoint("POST", "/v1/tokens", "createToken", tokens.create),
        Endpoint("PATCH", "/v1/tokens/{name}", "updateToken", tokens.update),
        Endpoint("DELETE", "/v1/tokens/{name}", "revokeToken", tokens.revoke),
        Endpoint("POST", "/v1/tokens/{name}/rotate", "rotateToken", tokens.rotate),
        Endpoint("GET", "/v1/policy", "exportPolicy", tokens.export_policy),
        Endpoint("PUT", "/v1/policy", "importPolicy", tokens.import_policy),
        Endpoint("GET", "/v1/settings", "listSettings", placement.settings),
        Endpoint("PATCH", "/v1/settings", "changeSettings", placement.set_settings),
        Endpoint("GET", "/v1/status", "status", admin.status),
        Endpoint("GET", "/v1/limits", "limits", admin.limits),
        Endpoint("GET", "/v1/whoami", "whoami", whoami),
        Endpoint("GET", "/v1/stream", "stream", streams.handle),
        Endpoint("GET", "/metrics", "metrics", admin.metrics),
        Endpoint("GET", "/healthz", "healthz", admin.healthz),
        Endpoint("GET", "/readyz", "readyz", admin.readyz),
        Endpoint("GET", "/v1/events", "events", events.handle),
        Endpoint("GET", "/", "index", page.handle),
    )
