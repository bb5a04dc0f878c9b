"""Prints the public interface of the kvstore on the path, one name per line. Must run on the previous release."""

import inspect

import click

import kvstore.client
import kvstore.recipes
import kvstore.testing
import kvstore.workflows
import raft
from kvstore.cli import main
from kvstore.node import Node, NodeConfig


def python_names(name, value):
    yield name
    if inspect.isclass(value):
        for member in dir(value):
            if member == "__init__" or not member.startswith("_"):
                yield from python_names(f"{name}.{member}", getattr(value, member, None))
    elif inspect.isfunction(value):
        for position, one in enumerate(inspect.signature(value).parameters.values()):
            yield f"{name}({one.name})" + (f" at {position}" if one.kind == one.POSITIONAL_OR_KEYWORD else "")


def command_names(name, command):
    yield name
    yield from (f"{name} {flag}" for one in command.params if isinstance(one, click.Option) for flag in one.opts)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in command.list_commands(context):
            yield from command_names(f"{name} {child}", command.get_command(context, child))


if __name__ == "__main__":
    for module in (raft, kvstore.client, kvstore.recipes, kvstore.workflows, kvstore.testing):
        for export in module.__all__:
            print(*python_names(f"{module.__name__}.{export}", getattr(module, export)), sep="\n")
    for kind in (Node, NodeConfig):
        print(*python_names(kind.__name__, kind), sep="\n")
    print(*command_names("kvctl", main.kvctl), *command_names("kvstore", main.kvstore), sep="\n")
