"""Option types, help text and exit codes shared by the subcommands."""

from collections.abc import Callable
from typing import Any

import click

from jepsen.faults import catalogue

EXIT_CODES = {True: 0, False: 1, None: 2}


class Names(click.ParamType[tuple[str, ...]]):
    """A comma-separated list of names and groups of names."""

    name = "NAME[,NAME]"

    def __init__(self, known: tuple[str, ...], groups: dict[str, tuple[str, ...]]) -> None:
        self._known = known
        self._groups = groups

    def convert(self, value: object, param: click.Parameter | None, context: click.Context | None) -> tuple[str, ...]:
        if isinstance(value, tuple):
            return value
        found: dict[str, None] = {}
        for name in str(value).split(","):
            if name not in self._known and name not in self._groups:
                self.fail(
                    f"unknown name {name!r}; choose from {', '.join((*self._known, *self._groups))}", param, context
                )
            found.update(dict.fromkeys(self._groups.get(name, (name,))))
        return tuple(found)


def fault_help(injector: catalogue.Injector) -> str:
    """List the injector's faults and groups for the end of `--help`."""
    faults = catalogue.descriptions(injector)
    groups = catalogue.groups(injector, faults)
    rows = "\n".join(f"  {name:18} {description}" for name, description in faults.items())
    members = "; ".join(f"{group} ({', '.join(groups[group])})" for group in groups if group not in ("all", "none"))
    left_out = ", ".join(name for name in faults if name not in groups["all"])
    return f"\b\nFaults:\n{rows}\n\nGroups: all (except {left_out}); none; {members}."


def permanent_option[F: Callable[..., Any]](injector: catalogue.Injector) -> Callable[[F], F]:
    names = catalogue.permanent(injector)
    return click.option(
        "--permanent", type=Names(names, {"all": names, "none": ()}), default="none", show_default=True,
        help=f"Finally leave some of these faults on a minority, and require the rest to serve: {', '.join(names)}, "
        "or all.",
    )  # fmt: skip
