"""The command reference: the `--help` output of every command."""

from collections.abc import Iterator

import click

from kvstore.cli.main import kvctl, kvstore

HEAD = "# Command reference\n\nThe `--help` output of every command.\n"
WIDTH = 100


def page() -> str:
    return (
        HEAD
        + "".join(_sections(kvstore, click.Context(kvstore, info_name="kvstore", max_content_width=WIDTH)))
        + "".join(_sections(kvctl, click.Context(kvctl, info_name="kvctl", max_content_width=WIDTH)))
    )


def commands(group: click.Command, context: click.Context) -> Iterator[tuple[click.Command, click.Context]]:
    """Yield `group` and, recursively, its visible subcommands."""
    yield group, context
    if isinstance(group, click.Group):
        for name in group.list_commands(context):
            command = group.get_command(context, name)
            if command is not None and not command.hidden:
                yield from commands(
                    command, click.Context(command, info_name=name, parent=context, max_content_width=WIDTH)
                )


def _sections(group: click.Command, context: click.Context) -> Iterator[str]:
    for command, place in commands(group, context):
        level = "##" if place.parent is None else "###"
        text = click.unstyle(command.get_help(place)).rstrip()
        yield f"\n{level} {place.command_path}\n\n```text\n{text}\n```\n"
