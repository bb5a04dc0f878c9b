"""A value that is marked as secret is stored only through a codec."""

from dataclasses import dataclass
from typing import Any

import pydantic
import pytest
from msgspec.structs import replace
from pydantic import Secret, SecretBytes, SecretStr

from kvstore.runs import control, transitions
from kvstore.runs.records import Failure
from kvstore.workflows import (
    CodecRequired,
    RunPaused,
    Worker,
    Workflows,
    compensate,
    continue_as_new,
    current,
    emit,
    publish,
    sleep,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.testing import step_context
from kvstore.workflows.values import payload
from tests.workflows.payloads import Xor, payloads_of_0_6, routes, signature
from tests.workflows.simulated import simulated

PASSWORD = "hunter2"


class Login(pydantic.BaseModel):
    password: SecretStr


class Account(pydantic.BaseModel):
    user: str = "ada"
    _token: Any = None


class Admin(Account):
    password: SecretStr


@dataclass
class Wrapper:
    key: SecretBytes


LOGIN = Login(password=PASSWORD)
HIDING = Account()
HIDING._token = SecretStr(PASSWORD)
SECRETS = [
    (SecretStr(PASSWORD), SecretStr),
    ([Secret[str](PASSWORD)], list[Secret[str]]),
    (Wrapper(SecretBytes(PASSWORD.encode())), Wrapper),
    ({"a": LOGIN}, dict[str, Login]),
    (Admin(password=PASSWORD), Account),
    (HIDING, Account),
    ({"token": SecretStr(PASSWORD), "keys": [SecretBytes(PASSWORD.encode())]}, dict),
]


async def is_readable(kv):
    return any([PASSWORD.encode() in item.value async for item in kv.scan(prefix="")])


@pytest.mark.parametrize(("value", "hint"), SECRETS)
def test_a_secret_needs_a_codec_on_every_route(value, hint):
    assert list(routes(value, hint)) == [value] * 4
    one = signature(hint)
    for write in (payload.encode, one.encode_result, lambda sent: one.encode_arguments([sent])):
        with pytest.raises(CodecRequired, match="must not be stored without a codec") as refusal:
            write(value)
        assert PASSWORD not in str(refusal.value)


@simulated
async def test_a_client_refuses_to_send_one(cluster, kv, runs):
    @workflow(strict=False)
    async def flow(login: Login): ...

    for call in (
        runs.start(flow, LOGIN),
        runs.start("flow", LOGIN),
        runs.start(flow, {"password": PASSWORD}),
        runs.signal("a", "go", LOGIN),
        runs.schedule("daily", flow, LOGIN, cron="0 0 * * *"),
    ):
        with pytest.raises(CodecRequired):
            await call
    assert not await is_readable(kv)


@pytest.mark.parametrize("how", ["hinted", "unhinted", "publish", "emit", "heartbeat", "result", "child", "caught"])
def test_a_run_pauses_without_a_rollback_until_it_has_a_codec(how):
    keys, undone, hint = [], [], Login if how == "hinted" else Account

    @step
    async def undo() -> None:
        undone.append(1)

    @step
    async def act() -> hint:
        keys.append(current().idempotency_key)
        if how in ("publish", "emit"):
            await (publish if how == "publish" else emit)("a", LOGIN)
        if how == "heartbeat":
            current().heartbeat(LOGIN)
        return {"hinted": LOGIN, "unhinted": Admin(password=PASSWORD)}.get(how, Account())

    @workflow
    async def child(login: Login): ...

    @workflow
    async def flow() -> Login | None:
        compensate(undo)
        await act()
        try:
            if how in ("child", "caught"):
                await (child(LOGIN) if how == "child" else publish("a", LOGIN))
        except Exception:
            undone.append(1)
        return LOGIN if how == "result" else None

    async def main(cluster, kv, runs):
        async with Worker(kv, [flow, child]):
            with pytest.raises(RunPaused, match="CodecRequired"):
                await runs.result(await runs.start(flow, id="a"))
        assert len(keys) == (how != "hinted")  # a hint tells before the step acts
        async with Worker(kv, [flow, child], codec=Xor(7)) as worker:
            await runs.retry("a")
            await worker.runs.result("a")
        assert (len(set(keys)), undone, await is_readable(kv)) == (1, [], False)

    simulated(main)()


@simulated
async def test_an_exception_stores_one_only_through_a_codec(cluster, kv, runs):
    class Token(SecretStr): ...

    class Refused(Exception): ...

    @step(retries=0)
    async def connect() -> None:
        (error := Refused(LOGIN)).token = Token(PASSWORD)
        raise error

    @workflow
    async def flow() -> bool:
        try:
            await connect()
        except Refused as error:
            return error.token == Token(PASSWORD) and error.args == (LOGIN,)

    async with Worker(kv, [flow]):
        with pytest.raises(RunPaused, match="a secret, which needs a codec, in the attribute 'token'"):
            await runs.result(await runs.start(flow))
    async with Worker(kv, [flow], codec=Xor(7)) as worker:
        assert await worker.runs.result(await worker.runs.start(flow))
    assert not await is_readable(kv)


@simulated
async def test_validation_stores_no_secret_without_a_codec(cluster, kv, runs):
    class Settings(pydantic.BaseModel):
        password: SecretStr = pydantic.Field(default_factory=lambda: SecretStr(PASSWORD))

    @workflow
    async def flow(settings: Settings) -> str:
        await sleep(60)
        return settings.password.get_secret_value()[0]

    async with Worker(kv, [flow]):
        with pytest.raises(RunPaused, match="CodecRequired"):
            await runs.result(await runs.start("flow", {}))
    assert not await is_readable(kv)


@simulated
async def test_plain_data_becomes_a_secret_only_if_it_has_passed_a_codec(cluster, kv, runs):
    @workflow
    async def flow(login: Login) -> str:
        token = await wait_signal("token", type=SecretStr)
        return login.password.get_secret_value() + token.get_secret_value()

    for options in ({}, {"codec": Xor(7)}):
        async with Worker(kv, [flow], **options):
            with pytest.raises(RunPaused, match="Whoever may read the run can see it"):
                await runs.result(await runs.start("flow", {"password": "a"}))
    async with Worker(kv, [flow], codec=Xor(7)) as worker:
        run_id = await worker.runs.start("flow", {"password": "a"})
        await runs.signal(run_id, "token", "open")
        await worker.runs.signal(run_id, "token", "b")
        assert await worker.runs.result(run_id) == "ab"
        assert "sent without a codec" in str((await worker.runs.describe(run_id)).signals[0].rejected)


@simulated
async def test_a_run_that_0_6_has_started_with_one_finishes(cluster, kv, runs):
    @step
    async def refresh(login: Login) -> Login:
        return login

    @workflow
    async def child(login: Login) -> Login:
        return await refresh(login)

    @workflow
    async def flow(login: Login, again: bool = True) -> Login:
        if again:
            await continue_as_new(await refresh(login), False)
        return await child(login)

    run = transitions.new_run("a", "flow", nonce="a", now=int(kv.time() * 1000))
    await control.start(kv, replace(run, version=1), flow.signature.encode_arguments([LOGIN], None, payloads_of_0_6()))
    report = await Worker(kv, [flow]).check()
    assert (report.ok, report.need_codec, "without a codec" in report.breaches[0].reason) == (True, ["flow"], True)
    async with Worker(kv, [flow, child]):
        assert await Workflows(kv).result("a", type=Login) == LOGIN


def test_a_unit_test_of_a_step_needs_no_codec():
    with step_context() as record:
        publish("a", LOGIN)
    assert record.published == {"a": {"password": SecretStr(PASSWORD)}}


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("https://ada:p@ss@host/a@b", "https://ada:***@host/a@b"),
        ("'https://host:80/x?page=2&api_key=k1#top'", "'https://host:80/x?page=2&api_key=***#top'"),
        ("url: /x?X-Amz-Signature=ab&access_token=c d", "url: /x?X-Amz-Signature=***&access_token=*** d"),
        ("https://host:80/x?keys=2, key=3, ada@host", "https://host:80/x?keys=2, key=3, ada@host"),
    ],
)
def test_the_text_of_an_error_omits_the_credentials_of_a_url(url, shown):
    failure = Failure.of(ValueError(url))
    assert (failure.message, failure.traceback) == (shown, f"ValueError: {shown}\n")
