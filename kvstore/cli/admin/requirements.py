"""kvctl requirements: show or remove the protections without which the members refuse to start."""

from collections.abc import Sequence
from pathlib import Path

import click

from kvstore.base import documents
from kvstore.base.clock import SystemClock
from kvstore.base.errors import DamagedRecord, StartRefused
from kvstore.cli.render import print_json, print_table, warn
from kvstore.cli.target import Target, kvctl_command, run, target_of, target_options
from kvstore.remote.failure import CommandFailed
from kvstore.server.config.security import PROTECTIONS, named


@target_options
@click.group(invoke_without_command=True, short_help="Show or remove the protections that nodes must have.")
@click.pass_context
def requirements(context: click.Context) -> None:
    """List the protections without which each member refuses to start, or remove one."""
    if context.invoked_subcommand is None:
        target = target_of(context)
        run(target, lambda: _show(target))


async def _show(target: Target) -> None:
    async with target.report() as rest:
        _print(target, await rest.get("/v1/requirements", documents.Requirements))


@requirements.command(
    epilog="\b\nExamples:\n  kvctl requirements remove tls\n  kvctl requirements remove tls --data /var/lib/kvstore"
)
@click.argument("protections", nargs=-1, required=True, type=click.Choice(PROTECTIONS))
@click.option(
    "--data",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    metavar="DIR",
    help="Change this stopped node's directory, without contacting the cluster.",
)
@kvctl_command
async def remove(target: Target, protections: tuple[str, ...], data: Path | None) -> None:
    """Let the members restart without these protections.

    Running nodes keep enforcing them. A node that starts with a protection remembers it again.
    """
    if data is not None:
        state = _remove_offline(data, protections)
    else:
        async with target.rest() as rest:
            for protection in protections:
                state = await rest.change("DELETE", f"/v1/requirements/{protection}", kind=documents.Requirements)
    _print(target, state)
    warn(f"the cluster's nodes can now restart without {named(protections)}")


def _remove_offline(data: Path, protections: Sequence[str]) -> documents.Requirements:
    from kvstore.node.member_file import MemberFile
    from kvstore.node.requirements import without_requirement

    file = MemberFile(data, SystemClock())
    try:
        if file.load() is None:  # before the lock, which would leave a file in a foreign directory
            raise CommandFailed(
                "BAD_INPUT",
                f"{data} has no MEMBER file: give a node's own directory, or start the node once with its protections",
            )
        with file.locked():
            own = file.load()
            assert own is not None
            for protection in protections:
                own = without_requirement(own, protection)
            file.save(own)
    except (StartRefused, DamagedRecord) as error:
        raise CommandFailed("REFUSED", str(error)) from None
    return {"members": [{"name": own.name, "required": list(own.required or ())}]}


def _print(target: Target, state: documents.Requirements) -> None:
    if target.json:
        print_json(state)
        return
    rows = [
        (one["name"], "(no answer)" if one["required"] is None else ", ".join(one["required"]) or "nothing")
        for one in state["members"]
    ]
    print_table(("NAME", "REQUIRES"), rows)
