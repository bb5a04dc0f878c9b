"""Reports do not wait for a frozen node, but do wait for a slow one.

No test measures time. A frozen node never answers, and the commands' own time limits are raised beyond the test's.
"""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import msgspec
import pytest
from aiohttp import web

from kvstore.cli.survey import survey
from kvstore.remote.freeze_watch import Patience
from kvstore.remote.rest import Report
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.cli.conftest import Kvctl
from tests.cli.sample_documents import member, replica, routes, status
from tests.node.members import QUICK, replicated
from tests.server.transport.listening import listen

NEVER = 3_600.0
NAMES = ("n1", "n2", "n3")


@asynccontextmanager
async def nodes(cluster="own", **delays):
    """Three fake nodes that relay to each other. `delays` has a node's seconds for (a probe, a status)."""
    addresses = {}

    def handler(own):
        async def handle(request):
            name = request.query.get("member", own)
            await asyncio.sleep(delays.get(own, (0, 0))[0])
            if request.path == "/v1/status":
                await asyncio.sleep(delays.get(name, (0, 0))[1])
            role = "leader" if name == "n3" else "follower"
            answers = {
                "/healthz": {},
                "/v1/members": [member(name=one, node_id=one, address=at) for one, at in addresses.items()],
                "/v1/routes": routes(),
                "/v1/status": status(replica(1, role=role, leader="n3"), name=name, node_id=name, cluster_id=cluster),
            }
            return web.json_response(answers[request.path])

        return handle

    async with AsyncExitStack() as stack:
        for name in NAMES:
            runner = web.ServerRunner(web.Server(handler(name), handler_cancellation=True), shutdown_timeout=0.01)
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            addresses[name] = await listen(runner)
        yield tuple(f"http://{address}" for address in addresses.values())


@pytest.mark.medium
@pytest.mark.parametrize(
    ("delays", "given", "is_patient", "unreached"),
    [
        ({"n1": (NEVER, NEVER)}, slice(3), False, ["n1"]),
        ({"n1": (NEVER, NEVER)}, slice(1, 2), False, ["n1"]),
        ({"n2": (0, 1.0)}, slice(3), False, []),
        ({"n1": (0.2, 0), "n2": (0.5, 0.5), "n3": (0.2, 0)}, slice(3), False, []),
        ({"n2": (1.0, 1.0)}, slice(3), True, []),
    ],
    ids=["the first is frozen", "only relayed", "a long status", "a slow cluster", "with --timeout"],
)
async def test_who_is_waited_for(monkeypatch, delays, given, is_patient, unreached):
    monkeypatch.setattr("kvstore.remote.rest.FOR_REPORTS", Patience(0.05, 0.4))
    async with nodes(**delays) as urls, Report(urls[given], timeout=NEVER, is_patient=is_patient) as rest:
        verdict = (await asyncio.wait_for(survey(rest), 30)).verdict
    assert (verdict["unreached"], verdict["state"]) == (unreached, "unknown" if unreached else "healthy")
    assert rest.passed_over == [url for url in urls[given] if url == urls[0] and unreached]


@pytest.mark.medium
async def test_an_endpoint_in_another_cluster_is_a_fault(monkeypatch):
    monkeypatch.setattr("kvstore.remote.rest.HEAD_START_SECONDS", NEVER)
    async with nodes() as own, nodes(cluster="other") as others:
        alias = own[1].replace("127.0.0.1", "localhost")
        async with Report((own[0], alias, others[0]), timeout=NEVER, is_patient=True) as rest:
            verdict = (await survey(rest)).verdict
    assert (verdict["state"], [one["kind"] for one in verdict["reasons"]]) == ("degraded", ["foreign"])
    assert verdict["reasons"][0]["text"].endswith(f"another cluster: {others[0]}")


@pytest.mark.slow
async def test_each_report_names_the_frozen_node_and_all_share_one_verdict(monkeypatch):
    start = Report.__init__
    monkeypatch.setattr(Report, "__init__", lambda *own, **options: start(*own, **options | {"timeout": NEVER}))

    async def run(*command):
        return await asyncio.wait_for(asyncio.to_thread(ctl, *command, exit_code=None), 60)

    async with LocalCluster(nodes=3, **QUICK) as cluster:
        await replicated(cluster)
        ctl = Kvctl(",".join(cluster.endpoints))
        await cluster.pause("n1")
        try:
            for command in ("shards", "members", "routes", "keyspaces", "settings", "operators"):
                done = await run(command)
                assert done.exit_code == 0, done.output
                assert f"no answer from {cluster.endpoints[0]}" in done.stderr
            async with Report((cluster.endpoints[1],), timeout=NEVER, is_patient=True) as rest:

                async def is_settled():
                    verdicts[:] = [await rest.get("/v1/verdict", object), (await json_of("status"))["verdict"]]
                    return verdicts[0] == verdicts[1] and verdicts[0]["state"] == "degraded"

                async def json_of(*command):
                    return msgspec.json.decode((await run(*command, "-o", "json")).stdout)

                verdicts = []
                await until(is_settled, seconds=60)
            assert verdicts[0]["unreached"] == ["n1"]
            for command in (["status"], ["top", "--once"], ["doctor", "--allow-skipped"]):
                done = await run(*command)
                for text in (verdicts[0]["text"], "not answering: n1", "n1 does not follow in 2 shards"):
                    assert text in done.output
            assert done.exit_code == 1
        finally:
            await cluster.heal()
