"""`python -m jepsen`: one module per subcommand, listed in COMMANDS. check.py is the simplest.

Invariant: a finished command prints one JSON object as its last line. The exit code is 0 (valid), 1 (violation) or 2
    (unknown, or bad input).
Invariant: subcommands are imported on demand, so `check` does not load the store.
"""

from collections.abc import Callable

import click

CONTEXT = {"help_option_names": ["-h", "--help"], "max_content_width": 110}


def _check() -> click.Command:
    from jepsen.commands.check import check

    return check


def _run() -> click.Command:
    from jepsen.commands.run import run

    return run


def _simulate() -> click.Command:
    from jepsen.commands.simulate import simulate

    return simulate


def _bugs() -> click.Command:
    from jepsen.commands.bugs import bugs

    return bugs


def _damage() -> click.Command:
    from jepsen.commands.damage import damage

    return damage


def _sites() -> click.Command:
    from jepsen.commands.sites import sites

    return sites


COMMANDS: dict[str, Callable[[], click.Command]] = {
    "check": _check,
    "run": _run,
    "simulate": _simulate,
    "bugs": _bugs,
    "damage": _damage,
    "sites": _sites,
}


class LazyGroup(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        load = COMMANDS.get(cmd_name)
        return None if load is None else load()


@click.group(cls=LazyGroup, context_settings=CONTEXT)
def jepsen() -> None:
    """Test kvstore under faults and check the histories that its clients record."""
