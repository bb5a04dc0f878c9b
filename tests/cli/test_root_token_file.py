"""--root-token-file: its format, the settings that go with it, and reloading."""

import asyncio
import random
import signal

import aiohttp
import pytest

from kvstore.base.errors import StartRefused
from kvstore.cli.server.root_token_file import read_root_tokens
from kvstore.cli.server.settings import resolve
from kvstore.server.config.node import NodeConfig, Phase
from kvstore.testing.polling import until
from kvstore.testing.process_cluster import ProcessCluster
from tests.server.service.secured import bearer, token


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_comments_and_encodings(tmp_path, encoding):
    (tmp_path / "root").write_text(f"# rotation\r\n{token('a')} \r\n\r\n{token('b')}", encoding)
    assert read_root_tokens(tmp_path / "root") == (token("a"), token("b"))


def test_any_content_gives_tokens_or_an_error_that_does_not_quote_it(tmp_path):
    rng, path = random.Random(1), tmp_path / "root"
    for _ in range(300):
        path.write_bytes(b"".join(rng.choices([b"sensitive" * 2, b"x", b"\n", b" ", b"#", b"\xff", b"\0"], k=3)))
        try:
            tokens, message = read_root_tokens(path), ""
        except ValueError as error:
            tokens, message = (), str(error)
        assert "sensitive" not in message
        assert message or (tokens and all(len(one) >= 16 and one.isprintable() for one in tokens))


def test_settings_that_would_leave_the_node_open_are_refused(tmp_path):
    with pytest.raises(StartRefused, match="needs --root-token-file"):
        resolve(flags={"name": "n1", "data": "d", "auth-mode": "require"}, variables={}, config_file=None)
    with pytest.raises(StartRefused, match="--auth-mode accept"):
        NodeConfig(name="n1", data=tmp_path, root_tokens=(token("root"),), secret_mode=Phase.SEND)
    with pytest.raises(StartRefused, match="tuple"):
        NodeConfig(name="n1", data=tmp_path, root_tokens="ab")


@pytest.mark.slow
async def test_sighup_replaces_the_token_unless_the_file_is_invalid(tmp_path):
    path = tmp_path / "root"
    path.write_text(token("old"))
    async with ProcessCluster(tmp_path, 1, flags=["--root-token-file", str(path)]) as cluster, asyncio.timeout(30):
        node = cluster["n1"]
        for text, logged, valid in (("", "tokens not reloaded", "old"), (token("new"), "tokens reloaded", "new")):
            path.write_text(text)
            node.send(signal.SIGHUP)
            await until(lambda logged=logged: logged in "".join(node.output()), what=f"the node logs {logged!r}")
            for who in ("old", "new"):
                async with aiohttp.request("GET", f"http://{node.address}/v1/status", headers=bearer(who)) as response:
                    assert response.status == (200 if who == valid else 401)
        assert token("") not in "".join(node.output())
