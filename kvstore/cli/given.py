"""Tells an option on the command line from a default or a variable, so that a command can refuse what it cannot use."""

import click
from click.core import ParameterSource


def is_given(name: str) -> bool:
    """Whether the parameter `name` is on the command line, before or after the subcommand."""
    context: click.Context | None = click.get_current_context()
    while context is not None:
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            return True
        context = context.parent
    return False
