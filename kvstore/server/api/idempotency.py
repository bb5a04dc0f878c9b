"""Decides what each route does with an Idempotency-Key.

Invariant: a write either honours the header, or refuses it, or is listed here as harmless to repeat. A new route
           refuses it until it declares one of the other two.
"""

from aiohttp import web

from kvstore.base.errors import Invalid
from kvstore.server.api.routes import ROUTES, Route

KEY_PARAMETERS = frozenset({"idempotencyKey", "runKey"})
"""The parameters by which a route declares that it honours the header."""

# fmt: off
HARMLESS = frozenset({
    # They change no data, and a stored result would report a renewal or a check that did not happen.
    "renewLease", "takeSnapshot", "renewSnapshot", "releaseSnapshot", "checkCut", "resumeWatch", "checkShard",
    "defragmentMember", "extendClaim",
    # They apply only what is missing or older.
    "restore", "mirror", "createKeyspace", "joinMember", "addAncestors",
    # They name the state that they set.
    "beginRestore", "endRestore", "updateKeyspace", "reportArchive", "forgetArchive", "reportStandby", "drainMember",
    "undrainMember", "drainHost", "undrainHost", "transferLeadership", "addReplica", "removeReplica", "scatterShards",
    "cancelOperator", "changeSettings", "updateToken", "revokeToken", "importPolicy", "removeRequirement",
    "openSite",
})
# fmt: on
assert HARMLESS.issubset(route.operation_id for route in ROUTES.values())


def honours_key(route: Route) -> bool:
    return not KEY_PARAMETERS.isdisjoint(route.parameters.split())


_REFUSING = frozenset(
    name
    for name, route in ROUTES.items()
    if route.method not in ("GET", "HEAD") and route.operation_id not in HARMLESS and not honours_key(route)
)


def check_key(request: web.Request) -> None:
    """For a request with the header. Raises Invalid if its route could not keep the promise."""
    resource = request.match_info.route.resource
    if resource is not None and f"{request.method} {resource.canonical}" in _REFUSING:
        raise Invalid(
            "this request does not support Idempotency-Key: omit it, and after an unknown outcome, check whether the "
            "request took effect"
        )
