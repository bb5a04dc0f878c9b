"""Tokens and TLS in the client and kvctl, against fake nodes on real ports."""

import asyncio
import pickle
import random
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.errors import Code
from kvstore.client import Client, Forbidden, InvalidCredentials, Timeout, TLSError, Unauthenticated, Unavailable
from kvstore.client.credentials import Credentials
from tests.cli.conftest import Kvctl
from tests.client.fake_cluster import Act, Cluster, Refuse
from tests.client.fake_guard import TOKEN, Guard, self_signed
from tests.client.fake_transport import serve

NEVER = 3_600.0  # a call that waits for this timeout fails the test


@pytest.fixture
async def guard(tmp_path: Path) -> AsyncIterator[Guard]:
    guard = Guard(tmp_path)
    async with serve(guard.cluster, middlewares=[guard.check], tls=guard.context) as guard.addresses:
        yield guard


async def test_discovered_nodes_get_tls_and_the_token(guard: Guard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_TOKEN", TOKEN)
    monkeypatch.setenv("KVSTORE_CA_FILE", str(guard.ca))
    guard.cluster.lead(2, "n3")
    async with Client(guard.addresses[0]) as kv:
        assert await kv.put("a", "1") == 1
        assert TOKEN not in repr(vars(kv))
    assert guard.cluster.nodes["n3"].dialled == 1


@pytest.mark.parametrize(("status", "kind"), [(401, Unauthenticated), (403, Forbidden)])
async def test_a_denial_ends_calls_and_connection_attempts(guard: Guard, status: int, kind: Any) -> None:
    guard.statuses = [status] * 1_000
    async with guard.client(timeout=NEVER) as kv:
        for call in (lambda: kv.put("a", "1"), lambda: kv.get("a"), kv.routes):
            with pytest.raises(kind) as caught:
                await call()
            assert caught.value.outcome == "failed"
            assert TOKEN not in repr(caught.value)
        assert kv._dispatcher._keeper._task is None
        guard.statuses = []
        assert await kv.put("a", "1") == 1


@pytest.mark.parametrize("statuses", [[429] * 4, [503] * 4, [401]])
async def test_busy_nodes_and_a_single_denial_are_retried(guard: Guard, statuses: list[int]) -> None:
    guard.statuses = list(statuses)
    async with guard.client() as kv:
        assert await kv.put("a", "1") == 1


@pytest.mark.parametrize("fault", [Act.DROP_AFTER, Refuse(Code.UNAUTHENTICATED)])
async def test_rotation_keeps_writes_exactly_once(guard: Guard, fault: Any) -> None:
    async with guard.client() as kv:
        await kv.put("a", "1")
        guard.token = "second"
        guard.token_file.write_text("second")
        guard.cluster.then(fault)
        assert await kv.put("a", "2") == 2
    assert len(guard.cluster.log()) == 2


@pytest.mark.parametrize(
    ("fault", "kind"), [(Act.DROP_AFTER, Timeout), (Refuse(Code.UNAUTHENTICATED), Unauthenticated)]
)
async def test_a_denial_after_a_lost_response_is_unknown(guard: Guard, fault: Any, kind: Any) -> None:
    async with Client(guard.addresses[0], token=TOKEN, ca_file=guard.ca, timeout=NEVER) as kv:
        await kv.put("a", "1")
        guard.token = "second"
        guard.cluster.then(fault)
        with pytest.raises(kind, match="revoked") as caught:
            await kv.put("a", "2")
    assert caught.value.definite == (len(guard.cluster.log()) == 1)


async def test_tls_failures_send_nothing(guard: Guard, tmp_path: Path) -> None:
    async with serve(Cluster(1)) as plain:
        for address, ca, message in (
            (guard.addresses[0], self_signed(tmp_path / "other.pem"), "cannot verify"),
            (f"https://{guard.addresses[0]}", None, "cannot verify"),
            (guard.addresses[0].replace("127.0.0.1", "localhost"), guard.ca, "mismatch"),
            (plain[0], guard.ca, "does not serve TLS"),
        ):
            async with Client(address, token=TOKEN, ca_file=ca, timeout=NEVER) as kv:
                with pytest.raises(TLSError, match=message):
                    await kv.put("a", "1")
    async with guard.client(cert_file=tmp_path / "other.pem", timeout=NEVER) as kv:
        with pytest.raises(TLSError, match="handshake"):
            await kv.put("a", "1")
    assert guard.paths == []


async def test_certificates_are_reloaded(guard: Guard, tmp_path: Path) -> None:
    ca = self_signed(tmp_path / "other.pem")
    async with Client(guard.addresses, ca_file=ca, cert_file=guard.ca) as kv:
        with pytest.raises(TLSError):
            await kv.get("a")
        ca.write_bytes(guard.ca.read_bytes())
        assert await kv.put("a", "1") == 1


async def test_redirects_are_not_followed(guard: Guard) -> None:
    guard.statuses = [307] * 1_000
    async with guard.client(timeout=0.3) as kv:
        with pytest.raises(Unavailable):
            await kv.get("a")
    assert "redirect" in await kvctl(guard, f"members --ca-file {guard.ca}", 1)
    assert "/elsewhere" not in guard.paths


FORK_AND_PICKLE = """
import os, pickle, sys
from kvstore.client import SyncClient
kv = SyncClient(sys.argv[1], token_file=sys.argv[2], ca_file=sys.argv[3], timeout=30)
kv.put("a", "parent")
if (pid := os.fork()) == 0:
    kv.put("a", "child")
    os._exit(0)
os.waitpid(pid, 0)
pickle.loads(pickle.dumps(kv)).put("a", "copy")
assert kv.put("a", "parent") == 4
"""


@pytest.mark.slow
@pytest.mark.parametrize("prelude", ["", "from gevent import monkey; monkey.patch_all()"])
async def test_fork_pickle_and_gevent(guard: Guard, prelude: str) -> None:
    arguments = (prelude + FORK_AND_PICKLE, guard.addresses[0], guard.token_file, guard.ca)
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", *arguments)
    assert await process.wait() == 0


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_token_files_as_editors_save_them(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "token"
    path.write_bytes("# the shop\r\n\r\n new \r\nold\r\n".encode(encoding))
    credentials = pickle.loads(pickle.dumps(Credentials(token_file=path)))
    path.write_bytes(b"")  # halfway through a rewrite
    assert credentials.headers() == {"Authorization": "Bearer new"}


def test_random_token_files_give_a_safe_header_or_a_typed_error(tmp_path: Path) -> None:
    rng, path = random.Random(1), tmp_path / "token"
    parts = [b"\xef\xbb\xbf", b"\xff\xfe", b"\r", b"\n", b"\0", b" ", b"#", b"\x85", TOKEN.encode()]
    headers, errors = [], []
    for _ in range(500):
        path.write_bytes(b"".join(rng.choices(parts, k=rng.randrange(6))))
        try:
            headers.append(Credentials(token_file=path).headers()["Authorization"])
        except InvalidCredentials as error:
            errors.append(str(error))
    assert {header.isascii() and header.isprintable() for header in headers} == {True}
    assert {TOKEN in error for error in errors} == {False}


def test_bad_settings(tmp_path: Path) -> None:
    ca = self_signed(tmp_path / "ca.pem")
    cases: list[tuple[str, dict[str, Any]]] = [
        ("a:1", {"token": f"{TOKEN}\nX: y"}),
        ("a:1", {"token": TOKEN.encode()}),
        ("a:1", {"token": TOKEN, "token_file": ca}),
        ("a:1", {"token_file": TOKEN}),
        ("a:1", {"key_file": ca}),
        ("a:1", {"ca_file": __file__}),
        ("a:1", {"ca_file": ""}),
        ("a:1", {"cert_file": ca, "key_file": self_signed(tmp_path / "other.pem")}),
        ("http://a:1", {"ca_file": ca}),
        ("http://a:1,HTTPS://b:1", {}),
        ("u:p@a:1", {"token": TOKEN}),
    ]
    for endpoints, options in cases:
        with pytest.raises(InvalidCredentials) as caught:
            Client(endpoints, **options)
        assert TOKEN not in str(caught.value)


async def kvctl(guard: Guard, command: str, exit_code: int = 0) -> str:
    run = Kvctl(f"https://{guard.addresses[0]}")
    return (await asyncio.to_thread(run, *command.split(), exit_code=exit_code)).output


async def test_kvctl_sends_credentials(guard: Guard, monkeypatch: pytest.MonkeyPatch) -> None:
    await kvctl(guard, f"--token-file {guard.token_file} put a 1 --ca-file {guard.ca} --endpoints {guard.addresses[0]}")
    await kvctl(guard, f"get a --ca-file {guard.ca} --cert-file {guard.ca} --key-file {guard.ca}")
    assert set(guard.paths) == {"/v1/stream"}, "data commands need no cluster-wide role"
    monkeypatch.setenv("KVCTL_TOKEN", TOKEN)
    assert "orders/" in await kvctl(guard, f"whoami --ca-file {guard.ca}")
    assert "token file" in await kvctl(guard, "whoami --token-file missing", 2)


@pytest.mark.parametrize("command", ["put a 1", "status", "shards", "top --once", "keyspaces create k"])
async def test_kvctl_explains_denials(guard: Guard, command: str) -> None:
    assert "--ca-file" in await kvctl(guard, command, 1)
    assert "--token-file" in await kvctl(guard, f"{command} --ca-file {guard.ca}", 1)
    guard.statuses = [403] * 10
    assert "kvctl whoami" in await kvctl(guard, f"{command} --ca-file {guard.ca}", 1)


async def test_plaintext_to_a_node_that_requires_tls(guard: Guard) -> None:
    guard.requires_tls = True
    async with serve(Cluster(1), middlewares=[guard.check]) as (address,):
        for command in ("get a", "status"):
            assert "--ca-file" in await kvctl(guard, f"{command} --endpoints {address}", 1)


async def test_a_forbidden_key_does_not_fail_the_calls_in_its_frame(guard: Guard) -> None:
    def script(_: Any, frame: Any) -> Refuse | None:
        return Refuse(Code.FORBIDDEN) if b"private" in bytes(frame.operations) else None

    guard.cluster.script = script
    async with guard.client() as kv:
        results = await asyncio.gather(*(kv.put(key, "1") for key in ("a", "private", "b")), return_exceptions=True)
    assert list(map(type, results)) == [int, Forbidden, int]
