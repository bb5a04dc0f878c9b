"""Sample values, random ones, and a workflow that fetches one through a step."""

import dataclasses
import enum
from datetime import date, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from kvstore.workflows import sleep, step, workflow
from tests.workflows.payloads import TOKYO, Cat, Yes

Size = enum.Enum("Size", "S")
LEAVES = [None, True, 7, 0.5, "text", b"x", Decimal("1.10"), UUID(int=5), date(2030, 1, 1), timedelta(1), TOKYO, Size.S]
LEAVES += [Yes("a"), Cat(name="a")]
PRICE = Decimal("19.99")


def draw(rng, depth):
    """A value, its exact hint, and a hint in which some parts are `Any`."""
    form = rng.choice(["leaf", list, tuple, dict, set, "keys", "record"]) if depth else "leaf"
    if form == "leaf":
        exact = vague = type(value := rng.choice(LEAVES))
    elif form in (set, "keys"):
        kind = type(member := rng.choice(LEAVES[2:12]))
        value, origin, more = ({member}, set, ()) if form is set else ({member: 1}, dict, (int,))
        exact, vague = origin[kind, *more], origin[rng.choice([kind, Any]), *more]
    elif form is tuple:
        value, exacts, vagues = zip(draw(rng, depth - 1), draw(rng, depth - 1), strict=True)
        exact, vague = tuple[exacts], tuple[vagues]
    else:
        part, exact, vague = draw(rng, depth - 1)
        if form == "record":
            exact = vague = dataclasses.make_dataclass(f"Record{rng.getrandbits(32)}", [("part", exact)])
            value = exact(part)
        elif form is list:
            value, exact, vague = [part, part], list[exact], list[vague]
        else:
            value, exact, vague = {"key": part}, dict[str, exact], dict[str, vague]
    return value, exact, Any if rng.random() < 0.2 else vague


@dataclasses.dataclass
class Loose:
    price: Any


@dataclasses.dataclass
class Priced:
    price: Decimal


def fetching(value, hint, effects, seen, *, transactional=False, **options):
    async def fetch(*txn):
        effects.append(1)
        return value

    fetch.__annotations__ = {"return": hint}
    fetch = step(fetch, transactional=transactional)

    @workflow(**options)
    async def flow() -> None:
        seen.append(await fetch())
        await sleep(60)

    return flow
