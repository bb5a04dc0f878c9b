"""The OpenAPI document lists every route and describes every response correctly.

Schemathesis generates valid and invalid requests from the document, with a fixed seed, and sends them to a real server
with a fake backend.
"""

import asyncio
import json
import re
import threading
from collections.abc import Iterator
from typing import Any
from urllib.request import Request, urlopen

import msgspec
import pytest
import schemathesis
from hypothesis import HealthCheck, Phase, settings
from schemathesis import Case, SerializationContext
from schemathesis.config import SchemathesisConfig
from schemathesis.specs.openapi.checks import response_schema_conformance, status_code_conformance

from kvstore.base.errors import CODES
from kvstore.base.limits import Limits
from kvstore.server.api.app import build_app
from kvstore.server.api.openapi import openapi_document
from kvstore.server.metrics import Metrics
from tests.server.api.conftest import Served, serve
from tests.server.api.fake_admin import FakeAdmin
from tests.server.api.fake_router import FakeRouter

DOCUMENT = openapi_document(Limits())

# Deliberately undocumented: HEAD on list endpoints, which HTTP implies for every GET (RFC 9110, 9.3.2).
IMPLIED = {"HEAD"}


def test_every_route_is_described_and_nothing_else() -> None:
    app = build_app(
        FakeRouter().service,
        FakeAdmin(),
        limits=Limits(),
        metrics=Metrics(node="n1", process=False),
        node_name="n1",
        cluster_id="c",
        fatal=lambda error: None,
    )
    routes = {
        (route.method, route.resource.canonical)
        for route in app.router.routes()
        if route.resource is not None and (route.method not in IMPLIED or "/kv/{keyspace}/" in route.resource.canonical)
    }
    described = {(method.upper(), path) for path, item in DOCUMENT["paths"].items() for method in item}
    assert routes == described


def test_operation_ids_are_unique_and_every_code_is_documented() -> None:
    operations = [operation for item in DOCUMENT["paths"].values() for operation in item.values()]
    identifiers = [operation["operationId"] for operation in operations]
    assert len(set(identifiers)) == len(identifiers)
    statuses = {status for operation in operations for status in operation["responses"]}
    assert {str(info.http_status) for info in CODES.values()} <= statuses


def test_schemas_state_what_generators_do_not_infer() -> None:
    schemas = DOCUMENT["components"]["schemas"]
    assert schemas["Routes"]["properties"]["time_ms"]["format"] == "int64"
    assert schemas["HistoryPage"]["properties"]["cursor"]["format"] == "int64"
    assert "format" not in schemas["Problem"]["properties"]["status"]
    assert schemas["Problem"]["properties"]["code"]["type"] == "string"
    assert schemas["Object"]["additionalProperties"] is True


async def test_the_document_is_served(api: Served) -> None:
    response, body = await api.call("GET", "/openapi.json")
    assert response.status == 200
    assert json.loads(body) == json.loads(json.dumps(DOCUMENT))


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """Run a server in its own thread, because Schemathesis is synchronous."""
    loop = asyncio.new_event_loop()
    served: list[Served] = []
    started = threading.Event()

    async def begin() -> None:
        served.append(await serve())
        started.set()

    async def end() -> None:
        await served[0].http.close()
        await served[0].runner.cleanup()

    def run() -> None:
        loop.run_until_complete(begin())
        loop.run_forever()
        loop.run_until_complete(end())
        loop.close()

    thread = threading.Thread(target=run)
    thread.start()
    assert started.wait(10)
    yield served[0].url
    loop.call_soon_threadsafe(loop.stop)
    thread.join(10)
    assert not served[0].fatal


# Statuses accepted in addition to Schemathesis' defaults: 413, because limits count bytes while JSON Schema counts
# characters, and 412 for a failed condition. A 400 for a valid request is checked against `CROSS_RULES`.
CONFIG = SchemathesisConfig.from_dict(
    {
        "checks": {
            "positive_data_acceptance": {
                "expected-statuses": [
                    "2xx",
                    "3xx",
                    "400",
                    "401",
                    "403",
                    "404",
                    "409",
                    "410",
                    "412",
                    "413",
                    "429",
                    "5xx",
                ]
            },
            "negative_data_rejection": {
                "expected-statuses": ["400", "401", "403", "404", "405", "409", "412", "413", "417", "429", "5xx"]
            },
        },
    }
)

# Rules that OpenAPI cannot express, because they involve several parameters or byte lengths. The server must not refuse
# a request that the document allows for any other reason.
CROSS_RULES = re.compile(
    "max_staleness_ms needs consistency=stale|wait_ms requires the version|there is no keyspace "
    "|specify only one condition|give a prefix, or start and end|specify either a range"
    "|the range start must|(the|invalid) cursor|.*_base64 is not base64|malformed batch: Invalid base64"
    "|specify either shards or a keyspace|count=true cannot|operation [0-9]+: ttl needs"
    "|malformed body: (a grant takes|Invalid base64|the name .* is reserved|.* listed twice)|.* have the same token"
    "|specify either ttl or lease|the fencing token must|with a fence|(the|a) snapshot|cursor is not base64"
    "|the id in start differs|a signal cannot have both|a report has only|(prefix|start|end) is empty"
    "|specify either input or args|the payload cannot be stored|the .* bytes after escaping|.* cannot be a run id"
    "|(invalid|the) cron expression|unknown time zone|.* cannot be a schedule name"
    "|malformed body: an update needs"
    "|the fork's id must|run .* has recorded no step"
    "|the receipt is|the queue was created|the name of a queue|specify either a dead|a message needs either"
    "|(a|the|the value of) tag|there are [0-9]+ tags"
    "|(malformed body: )?(an etcd keyspace cannot|only an etcd keyspace has)"
    "|a transaction needs|malformed transaction: Invalid base64|pin requires revision|since requires the pin"
    "|the range is empty|since must not be later|at cannot be combined|.* is in the future|.* the years 1970 to 9999"
    "|(compare|then|else).*: (give .* not both|.* cannot be combined|specify either a range)"
    "|specify at or at_base64|operation [0-9]+: give (key|value|expected) or |If-None-Match: [*] requires"
)


@schemathesis.serializer("application/msgpack")
def pack(context: SerializationContext, value: Any) -> bytes:
    try:
        return msgspec.msgpack.encode(value)
    except OverflowError, TypeError, UnicodeError:  # numbers beyond 64 bits, schemathesis' own markers, surrogates
        return msgspec.msgpack.encode(ascii(value))


# Streaming endpoints are excluded. /v1/stream answers 101 and then leaves HTTP; test_stream_socket covers it.
schema = schemathesis.openapi.from_dict(DOCUMENT, config=CONFIG).exclude(
    path=["/v1/stream", "/v1/events", "/v1/watch/{keyspace}", "/v1/workflows/{keyspace}/{id}/streams/{name}/events"]
)


@schema.hook
def map_body(context: schemathesis.HookContext, body: Any) -> Any:
    """Convert whole floats to ints: JSON Schema accepts 1.0 as an integer, but the store requires 1."""
    if isinstance(body, dict):
        return {name: map_body(context, value) for name, value in body.items()}
    if isinstance(body, list):
        return [map_body(context, value) for value in body]
    return int(body) if isinstance(body, float) and body.is_integer() else body


@settings(
    max_examples=40,
    deadline=None,
    derandomize=True,
    suppress_health_check=list(HealthCheck),
    phases=[Phase.explicit, Phase.generate],
)
def answers_are_as_described(case: Case[Any], url: str) -> None:
    response = case.call_and_validate(base_url=url)
    assert case.meta is not None
    if case.method == "HEAD" or case.media_type == "application/msgpack":
        return  # HEAD has no body to check, and JSON Schema cannot describe MessagePack's binary strings
    if response.status_code == 400 and case.meta.generation.mode.is_positive:
        assert CROSS_RULES.match(response.json()["detail"]), response.json()["detail"]


def test_responses_about_a_live_lease_are_as_described(url: str) -> None:
    """Generated lease ids name no lease, so the generated cases see only errors."""

    def call(method, path, query=None, **parameters):
        case = schema[path][method].Case(path_parameters={"keyspace": "default", **parameters}, query=query or {})
        response = case.call(base_url=url)
        case.validate_response(response, checks=[status_code_conformance, response_schema_conformance])
        assert response.status_code < 300, response.text
        return response.json()

    lease = call("POST", "/v1/leases/{keyspace}", {"ttl": 60})["id"]
    for key in ("text", "%FF"):
        with urlopen(Request(f"{url}/v1/kv/default/{key}?lease={lease}", b"v", method="PUT")):
            pass
    assert len(call("GET", "/v1/leases/{keyspace}/{id}", {"keys": "true"}, id=lease)["keys"]) == 2
    assert call("GET", "/v1/leases/{keyspace}")["leases"]
    call("POST", "/v1/leases/{keyspace}/{id}/renew", id=lease)
    call("DELETE", "/v1/leases/{keyspace}/{id}", id=lease)


# One function per operation: as parameters of one test they would share an id, and could not run in separate workers.
for result in schema.get_all_operations():
    operation = result.ok()
    one = schema.include(path=operation.path, method=operation.method.upper())
    name = f"test_answers_of_{operation.definition.raw['operationId']}_are_as_described"
    globals()[name] = one.parametrize()(answers_are_as_described)
