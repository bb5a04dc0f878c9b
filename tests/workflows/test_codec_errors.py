"""With a codec, nothing that user code or data has produced is readable without it."""

import asyncio
import base64
import enum
import json
from contextlib import suppress

import aiohttp
import pytest
import pytest_asyncio

from kvstore.cli.coordination.workflows_text import print_run
from kvstore.runs import records
from kvstore.runs.keys import RunKeys
from kvstore.testing import LocalCluster
from kvstore.workflows import (
    FailRun,
    RunError,
    RunFailed,
    RunPaused,
    Worker,
    Workflows,
    compensate,
    current,
    emit,
    publish,
    sleep,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.engine.execution import Execution
from tests.workflows import spans
from tests.workflows.payloads import Encryption, Money, MoneyConverter

spans = spans.spans
pytestmark = pytest.mark.asyncio(loop_scope="module")

SECRET = "hunter2-marker"
CODEC = Encryption()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node():
    async with LocalCluster(nodes=1) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def kv(node):
    async with node.client() as client, asyncio.timeout(60):
        await client.delete_range(all=True)
        yield client


class Colour(enum.Enum):
    RED = "red"


@step(retries=1, backoff=0)
def fail(secret):
    current().heartbeat(secret)
    publish("progress", secret)
    emit("log", secret)
    raise ValueError(secret) from KeyError(secret)


@step(transactional=True, backoff=0)
async def recover(txn, secret):
    if current().attempt == 1:
        raise ValueError(secret)
    return secret


@step
async def mislabel(secret) -> Colour:
    return secret


@step
def delegate(secret):
    runs = Workflows(current().kv)
    runs.signal("delegated", "go", secret, start=(failing_code, secret))


@workflow
async def failing_step(secret):
    await recover(secret)
    await delegate(secret)
    await fail(secret)


@workflow
async def failing_code(secret):
    raise FailRun(secret)


@workflow
async def failing_child(secret):
    await failing_code(secret)


@workflow
async def failing_compensation(secret):
    compensate(fail, secret)
    raise FailRun


@workflow(on_error="pause")
async def bug(secret):
    return {}[secret]


@workflow
async def unreadable_result(secret):
    await mislabel(secret)


@workflow
async def unreadable_input(secret: Colour):
    pass


@workflow(concurrency=1, limit_key=lambda secret: int(secret))
async def failing_limit_key(secret):
    pass


@workflow
async def broken_engine(secret):
    pass


@workflow
async def rejecting(secret):
    with suppress(TimeoutError):
        await wait_signal("go", timeout=0, type=Colour)


STOPPING = [
    *(failing_step, failing_code, failing_child, failing_compensation, bug),
    *(unreadable_result, unreadable_input, failing_limit_key, broken_engine),
]


async def test_a_marker_in_every_place_is_readable_only_with_the_codec(node, kv, spans, monkeypatch, capsys):
    execute = Execution.run

    async def run(execution):
        if execution._run.name == "broken_engine":
            raise RuntimeError(SECRET)
        return await execute(execution)

    monkeypatch.setattr(Execution, "run", run)
    runs, written = Workflows(kv, codec=CODEC), []
    async with kv.watch(prefix="workflows/") as changes:
        await runs.signal("rejecting", "go", SECRET, start=(rejecting, SECRET))
        async with Worker(kv, [*STOPPING, rejecting], codec=CODEC):
            for one in STOPPING:
                await runs.start(one.name, SECRET, id=one.name)
            for name in (*(one.name for one in STOPPING), "delegated"):
                with pytest.raises(RunError, match=SECRET):
                    await runs.result(name)
            await runs.result("rejecting")
        await kv.put("workflows/end", "")
        while (change := await anext(changes)).key != b"workflows/end":
            written.append(change.key + (change.value or b""))
    assert [one for one in written if SECRET.encode() in one] == []

    assert SECRET in (await runs.describe("rejecting")).signals[0].rejected
    detail = await runs.describe("failing_step")
    errors = [detail.error, detail.timeline[0].error, detail.timeline[-1].error]
    assert all(one.message == SECRET and SECRET in one.traceback for one in errors)
    assert all(SECRET in one.error.message for one in await runs.list() if one.error)
    with pytest.raises(RunFailed, match=SECRET):
        [value async for value in runs.stream("failing_step", "log")]
    with pytest.raises(RunPaused, match=SECRET):
        await runs.published("bug", "progress")

    async with aiohttp.ClientSession() as http:
        for one in await runs.list():
            print_run(await Workflows(kv).describe(one.id))
            async with http.get(f"{node.endpoints[0]}/v1/workflows/default/{one.id}") as response:
                assert SECRET not in (text := await response.text())
            if one.error:
                hidden = {"type": one.error.type, "message": "<encoded>", "traceback": ""}
                assert json.loads(text)["error"] == hidden | {"position": one.error.position}
    printed = capsys.readouterr().out
    assert "ValueError: <encoded>" in printed and SECRET not in printed
    traced = "".join(span.to_json() for span in spans.get_finished_spans())
    assert "ValueError: <encoded>" in traced and SECRET not in traced


@workflow
async def reading_parent(secret):
    try:
        await failing_code(secret)
    except RunFailed as failed:
        message = failed.error.message
    await publish("caught", True)
    await wait_signal("go")
    return message


async def test_a_parent_gets_its_childs_message_on_replay_or_pauses(kv):
    plain, runs, served = Workflows(kv), Workflows(kv, codec=CODEC), [reading_parent, failing_code]
    await plain.start(reading_parent, SECRET, id="a")
    async with Worker(kv, served, codec=CODEC):
        await runs.published("a", "caught")
    assert (await kv.get(RunKeys("a").entry("1")))[:1] == records.FORMAT_2  # which workers of 0.6.0 refuse
    await plain.signal("a", "go")
    for codec, reason in ((None, "pass the same one as `codec`"), (Encryption(), "Check that it has the key")):
        async with Worker(kv, served, codec=codec):
            with pytest.raises(RunPaused, match=f"CodecError: .*{reason}"):
                await plain.result("a")
        await plain.retry("a")
    async with Worker(kv, served, codec=CODEC):
        assert await runs.result("a") == SECRET


async def test_the_engines_own_diagnoses_stay_readable(kv):
    @workflow(name="changing")
    async def before():
        await publish("began", True)
        await wait_signal("go")

    @workflow(name="changing")
    async def after():
        await sleep(1)

    @workflow(timeout=0.01)
    async def late():
        await wait_signal("never")

    runs = Workflows(kv)
    async with Worker(kv, [before], codec=CODEC):
        await Workflows(kv, codec=CODEC).published(await runs.start(before, id="a"), "began")
    await runs.signal("a", "go")
    async with Worker(kv, [after, late], codec=CODEC):
        with pytest.raises(RunPaused, match="NonDeterminism: the journal has signal 'go'"):
            await runs.result("a")
        with pytest.raises(RunFailed, match="the run exceeded its timeout"):
            await runs.result(await runs.start(late))


async def test_a_codec_that_fails_reveals_nothing(kv):
    class Broken:
        decode = staticmethod(base64.b64decode)

        def encode(self, data):
            raise ValueError(data)

    @workflow
    async def returning():
        return SECRET

    @workflow
    async def raising():
        raise FailRun(SECRET)

    runs = Workflows(kv)
    async with Worker(kv, [returning, raising], codec=Broken()):
        with pytest.raises(RunPaused, match="the codec cannot encode a payload: ValueError"):
            await runs.result(await runs.start(returning))
        with pytest.raises(RunFailed, match="FailRun: <encoded>"):
            await runs.result(await runs.start(raising))
    assert not [item async for item in kv.scan(prefix="workflows/") if SECRET.encode() in item.value]


async def test_a_steps_client_has_its_workers_codec_and_converter_by_default(kv):
    @step(retries=0)
    async def hand_over():
        await Workflows(current().kv).start("other", Money(5), id="inherited")
        await Workflows(current().kv, codec=None).start("other", Money(5), id="plain")

    @workflow
    async def sender():
        await hand_over()

    async with Worker(kv, [sender], codec=CODEC, converter=MoneyConverter()) as worker:
        await worker.runs.result(await worker.runs.start(sender))
        assert (await worker.runs.describe("inherited")).input == [5]
    assert [(await Workflows(kv).describe(one)).input for one in ("inherited", "plain")] == ["<encoded>", [5]]
