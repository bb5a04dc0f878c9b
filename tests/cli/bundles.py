"""Runs kvctl bundle on the directory `c`, without a network."""

import socket
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.cli.main import kvctl


@pytest.fixture(autouse=True)
def offline(tmp_path, monkeypatch):
    def refuse(*arguments, **_):
        raise AssertionError(f"used the network: {arguments}")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(socket.socket, "connect", refuse)
    monkeypatch.setattr(socket, "getaddrinfo", refuse)


def bundle(options="", exit_code=0):
    arguments = options.split() if isinstance(options, str) else options
    result = CliRunner(env={"KVCTL_TRACEBACK": "1"}).invoke(kvctl, ["bundle", "c", *arguments], catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return result


def files(folder="c"):
    return {
        path.relative_to(folder).as_posix(): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()
    }


def changed_by(options):
    before = files()
    bundle(options)
    after = files()
    return {name for name in before | after if before.get(name) != after.get(name)}


def settings_of(host):
    return tomllib.loads(Path(f"c/{host}/node.toml").read_text())
