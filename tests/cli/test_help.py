"""The grouped --help, and what the programs import before they work."""

import gc
import subprocess
import sys

import click
import pytest
from click.testing import CliRunner

from kvstore.cli.main import KVCTL, KVSTORE, Sections, kvctl, kvstore
from kvstore.cli.startup import importing
from tests.cli.conftest import Kvctl

IMPORTED = """import sys
from kvstore.cli.main import kvctl
kvctl(standalone_mode=False)
print(*sys.modules, file=sys.stderr)"""


@pytest.mark.parametrize(("program", "sections"), [(kvctl, KVCTL), (kvstore, KVSTORE)], ids=["kvctl", "kvstore"])
def test_help_lists_each_command_once_with_its_own_summary(program: click.Group, sections: Sections) -> None:
    text = CliRunner().invoke(program, ["--help"], terminal_width=200).stdout
    context, listed = click.Context(program), []
    for heading in sections:
        for line in text.split(f"\n{heading}:\n")[1].split("\n\n")[0].splitlines():
            name, summary = line.split(maxsplit=1)
            command = program.get_command(context, name)
            assert command is not None
            assert summary == command.get_short_help_str(200)
            listed.append(name)
    assert listed == program.list_commands(context)


def runnable(command, path):
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from runnable(command.get_command(context, name), (*path, name))
    if not isinstance(command, click.Group) or command.invoke_without_command:
        yield path, command


def test_every_command_takes_the_common_options_after_its_name() -> None:
    commands = dict(runnable(kvctl, ()))
    assert {("time",), ("time", "correct"), ("get",)} <= commands.keys()
    lacking = [path for path, one in commands.items() if not any("-o" in option.opts for option in one.params)]
    assert lacking == []


def imported_by(*arguments: str) -> set[str]:
    done = subprocess.run([sys.executable, "-c", IMPORTED, *arguments], capture_output=True, text=True, check=True)
    return set(done.stderr.split())


def test_help_imports_no_command() -> None:
    modules = imported_by("--help")
    assert not modules & {"asyncio", "msgspec", "aiohttp", "rich", "kvstore.client", "kvstore.cli.keys"}


def test_get_imports_only_the_client(ctl: Kvctl) -> None:
    ctl("put", "a", "1")
    modules = imported_by("--endpoints", ctl.endpoints, "get", "a")
    assert "kvstore.client" in modules
    assert not modules & {"rich", "aiohttp.web", "lmdb", "cryptography", "prometheus_client", "kvstore.remote.rest"}


def test_the_collector_runs_again_after_a_failed_import() -> None:
    with pytest.raises(ImportError), importing():
        raise ImportError
    assert gc.isenabled()
