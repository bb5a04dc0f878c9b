"""Validates the arguments of fault methods, for real and simulated test clusters."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

Group = str | Iterable[str]


def check_node(name: str, nodes: Collection[str]) -> None:
    if name not in nodes:
        raise ValueError(f"unknown node {name!r}; the nodes are {', '.join(nodes)}")


def sides_of(groups: Sequence[Group], nodes: Collection[str]) -> dict[str, int]:
    """Number the named nodes by their group. The remaining nodes form one more group. Raises ValueError."""
    sides: dict[str, int] = {}
    for number, group in enumerate(groups):
        for name in [group] if isinstance(group, str) else group:
            check_node(name, nodes)
            if sides.setdefault(name, number) != number:
                raise ValueError(f"{name} is in more than one group")
    if len({sides.get(name) for name in nodes}) < 2:
        raise ValueError("a partition needs nodes on at least two sides")
    return sides
