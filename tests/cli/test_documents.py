"""What kvctl and the nodes do with a document that is malformed, or comes from a later release."""

import asyncio
import copy
import random

import pytest
from aiohttp import web

from kvstore.base import documents
from kvstore.base.errors import Unavailable
from kvstore.cli.diagnosis.doctor import diagnose
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import document_of
from kvstore.server.admin.peers import calls
from tests.cli.conftest import Kvctl
from tests.cli.doctor import damage, evidence
from tests.cli.sample_documents import disk, health, replica, status
from tests.server.api.fake_admin import OPERATOR
from tests.server.transport.listening import listen

LATER = OPERATOR | {"state": "postponed", "priority": 3}


def test_a_later_release_keeps_its_fields_and_states():
    assert document_of([LATER], list[documents.Operator], "n1") == [LATER]
    assert calls.operators().decode_reply({"operators": [LATER]}) == {"operators": [LATER]}


@pytest.mark.parametrize(("reading", "exit_code"), [(True, failure.FAILED), (False, failure.UNKNOWN)])
def test_a_malformed_answer_names_its_source_and_field(reading, exit_code):
    with pytest.raises(CommandFailed, match=r"answer of http://n1: .* at `\$\.uptime_ms`") as raised:
        document_of(status(uptime_ms="soon"), documents.Status, "http://n1", reading=reading)
    assert (raised.value.code, raised.value.exit_code) == ("BAD_RESPONSE", exit_code)


def test_a_node_does_not_pass_on_a_malformed_reply():
    with pytest.raises(Unavailable, match="malformed reply to operators"):
        calls.operators().decode_reply({"operators": [{"id": "one"}]})


def containers(value):
    if isinstance(value, dict | list) and value:
        yield value
        for one in value.values() if isinstance(value, dict) else value:
            yield from containers(one)


def test_doctor_diagnoses_every_status_that_is_accepted():
    rng, found, accepted = random.Random(1), evidence(), 0
    counts = {name: {"count": 1, "seconds": 60} for name in documents.RecentCounts.__annotations__}
    whole = status(
        replica(witness=False),
        disk=disk(damage("waiting", detail="a key")),
        health=health(certificate_seconds={"node": 5.0}, recent=counts, reasons=[{"kind": "clock", "text": "off"}]),
        memory={
            "budget_bytes": 9,
            "used_bytes": 10,
            "pools": {"leases": {"used_bytes": 1, "size_bytes": 2, "available_bytes": 2, "shed": 1}},
        },
        store_time={"ahead_ms": 99_000, "behind_ms": 0},
        recovery_reports=[{"file": "r", "unrepaired": 1, "kinds": ["k"], "shards": [2]}],
    )
    for _ in range(1_000):
        changed = copy.deepcopy(whole)
        parent = rng.choice(list(containers(changed)))
        place = rng.choice(list(parent) if isinstance(parent, dict) else range(len(parent)))
        if rng.random() < 0.4:
            del parent[place]
        else:
            parent[place] = rng.choice([None, True, 7, 1.5, "", "later", [], {}])
        try:
            found.statuses = {"n2": document_of(changed, documents.Status, "n2")}
        except CommandFailed as failed:
            assert failed.code == "BAD_RESPONSE"
        else:
            accepted += 1
            assert diagnose(found)
    assert 100 < accepted < 900


@pytest.mark.parametrize("command", ["status", "doctor", "top", "members", "shards"])
@pytest.mark.parametrize(
    ("kind", "body"),
    [("text/html", b"<html>"), ("application/json", b"{}"), ("text/event-stream", b"event: hello\ndata: <\n\n")],
)
async def test_a_server_that_is_no_node_is_reported_as_such(command, kind, body):
    async def answer(request):
        return web.Response(body=body, content_type=kind)

    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    try:
        done = await asyncio.to_thread(Kvctl(await listen(runner)), command, exit_code=1)
    finally:
        await runner.cleanup()
    assert "BAD_RESPONSE" in done.stdout + done.stderr
