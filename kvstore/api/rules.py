"""What each route requires of its caller. `service.principal` has the rules for the operations inside a request.

Invariant: with authentication on, a route that is not listed here is refused, even for root.
"""

from __future__ import annotations

from enum import Enum, auto


class Need(Enum):
    NOTHING = auto()
    CLUSTER_SECRET = auto()  # the handler verifies it
    IDENTITY = auto()  # any valid credential; the response shows only what the caller may see
    GRANT = auto()  # some grant on the keyspace in the path; the service then checks each operation
    SHARD_GRANT = auto()  # read access to the shard's whole keyspace
    MONITOR = auto()  # or admin
    ADMIN = auto()


STREAM = "GET /v1/stream"
BACKUP = "GET /v1/shards/{id}/backup"
EVENTS = "GET /v1/events"
ROUTES = "GET /v1/routes"
CREDENTIAL_CHANGES = (
    "POST /v1/tokens",
    "PATCH /v1/tokens/{name}",
    "DELETE /v1/tokens/{name}",
    "POST /v1/tokens/{name}/rotate",
    "PUT /v1/policy",
)
"""Never anonymous: a credential planted during a rollout would outlast it."""

_ROUTES = {
    Need.NOTHING: ("GET /", "GET /healthz", "GET /readyz"),
    Need.CLUSTER_SECRET: (
        "GET /v1/peer/founding",
        "POST /v1/peer/admin",
        "GET /v1/peer/raft",
        "GET /v1/peer/snapshot",
        "GET /v1/peer/gossip",
    ),
    Need.IDENTITY: (STREAM, ROUTES, "GET /v1/keyspaces", "GET /v1/whoami", "GET /v1/limits", "GET /openapi.json"),
    Need.GRANT: (
        "GET /v1/kv/{keyspace}/{key}",
        "PUT /v1/kv/{keyspace}/{key}",
        "DELETE /v1/kv/{keyspace}/{key}",
        "GET /v1/kv/{keyspace}",
        "DELETE /v1/kv/{keyspace}",
        "GET /v1/ttl/{keyspace}/{key}",
        "PUT /v1/ttl/{keyspace}/{key}",
        "DELETE /v1/ttl/{keyspace}/{key}",
        "POST /v1/incr/{keyspace}/{key}",
        "GET /v1/history/{keyspace}/{key}",
        "GET /v1/watch/{keyspace}",
        "POST /v1/watch/{keyspace}",
        "POST /v1/batch/{keyspace}",
        "POST /v1/txn/{keyspace}",
        "POST /v1/leases/{keyspace}",
        "GET /v1/leases/{keyspace}",
        "GET /v1/leases/{keyspace}/{id}",
        "POST /v1/leases/{keyspace}/{id}/renew",
        "DELETE /v1/leases/{keyspace}/{id}",
        "POST /v1/snapshots/{keyspace}",
        "PUT /v1/snapshots/{keyspace}",
        "DELETE /v1/snapshots/{keyspace}",
        "GET /v1/workflows/{keyspace}",
        "POST /v1/workflows/{keyspace}",
        "GET /v1/workflows/{keyspace}/{id}",
        "DELETE /v1/workflows/{keyspace}/{id}",
        "POST /v1/workflows/{keyspace}/{id}/signal",
        "POST /v1/workflows/{keyspace}/{id}/cancel",
        "POST /v1/workflows/{keyspace}/{id}/retry",
        "POST /v1/restore/{keyspace}",
    ),
    Need.SHARD_GRANT: (BACKUP,),
    Need.MONITOR: (
        EVENTS,
        "GET /metrics",
        "GET /v1/status",
        "GET /v1/members",
        "GET /v1/members/{name}/drain",
        "GET /v1/shards",
        "GET /v1/operators",
        "GET /v1/settings",
    ),
    Need.ADMIN: (
        "PUT /v1/keyspaces/{name}",
        "PATCH /v1/keyspaces/{name}",
        "DELETE /v1/keyspaces/{name}",
        "POST /v1/members",
        "DELETE /v1/members/{name}",
        "POST /v1/members/{name}/drain",
        "DELETE /v1/members/{name}/drain",
        "POST /v1/members/{name}/defrag",
        "POST /v1/shards/scatter",
        "POST /v1/shards/{id}/transfer",
        "POST /v1/shards/{id}/split",
        "POST /v1/shards/{id}/merge",
        "POST /v1/shards/{id}/check",
        "POST /v1/shards/{id}/replicas",
        "DELETE /v1/shards/{id}/replicas/{node}",
        "DELETE /v1/operators/{id}",
        "PATCH /v1/settings",
        "GET /v1/tokens",
        "GET /v1/policy",
        *CREDENTIAL_CHANGES,
    ),
}
RULES = {route: need for need, routes in _ROUTES.items() for route in routes}


def route_name(method: str, template: str) -> str:
    """The key in RULES."""
    return f"{'GET' if method == 'HEAD' else method} {template}"
