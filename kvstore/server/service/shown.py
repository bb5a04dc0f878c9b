"""The administrative documents as a principal may see them. `key_view` has the rule.

Free text, such as an operator's error, does not say which keyspace it quotes. Only the admin role sees it whole.
"""

from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from kvstore.base import documents
from kvstore.base.shards import HIDDEN_KEY, Route
from kvstore.base.text import without_keys
from kvstore.server.service.principal import Principal
from kvstore.wire.stream import Routes


def keyspaces(principal: Principal, routing: Routes) -> Routes:
    """Without the keyspaces that the principal may not know. The bounds are still the real ones."""
    if principal.role == "admin":
        return routing
    if principal.role:  # it knows every name, but a worker's pattern selects only what is granted
        if routing.unmatched is None:
            return routing
        ungranted = [number for name, number in routing.keyspaces.items() if not principal.has_grant(name, "read")]
        return replace(routing, unmatched=tuple(sorted({*routing.unmatched, *ungranted})))
    known = {name: number for name, number in routing.keyspaces.items() if principal.sees(name)}
    numbers = set(known.values())
    kept = [route for route in routing.routes if route.keyspace in numbers]
    unmatched = routing.unmatched and tuple(sorted(numbers.intersection(routing.unmatched)))
    unsettled = tuple(sorted(numbers.intersection(routing.unsettled)))
    return replace(routing, keyspaces=known, routes=kept, filtered=True, unmatched=unmatched, unsettled=unsettled)


def routes(principal: Principal, routing: Routes) -> Routes:
    """`routing` must be whole. A role gets every shard, and a tenant those that its grants need."""
    if principal.role == "admin":
        return routing
    routing = keyspaces(principal, routing)
    names = {number: name for name, number in routing.keyspaces.items()}
    result: list[Route] = []
    for number, group in groupby(routing.routes, attrgetter("keyspace")):
        if (view := principal.view(names.get(number, ""))) is None:
            result += group
        elif not principal.role:
            result += filter(None, map(view.route, group))
        else:
            label = view.labels(_bounds(real := list(group))).get
            result += [replace(one, start=label(one.start, one.start), end=label(one.end, one.end)) for one in real]
    return replace(routing, routes=result)


def _bounds(real: Iterable[Route]) -> Iterator[bytes]:
    return (bound for route in real for bound in (route.start, route.end))


def shards(principal: Principal, rows: Sequence[documents.Shard], routing: Routes) -> Sequence[documents.Shard]:
    """The bounds are numbered as in `routes`, so that the lists of several nodes agree."""
    if principal.role == "admin":
        return rows
    by_keyspace: dict[int, list[Route]] = defaultdict(list)
    for route in routing.routes:
        by_keyspace[route.keyspace].append(route)
    labels = {
        name: view.labels(_bounds(by_keyspace[number]))
        for name, number in routing.keyspaces.items()
        if (view := principal.view(name)) is not None
    }
    return [_shard(principal, row, labels.get(row["keyspace"], {})) for row in rows]


def _shard(principal: Principal, row: documents.Shard, labels: Mapping[bytes, bytes]) -> documents.Shard:
    if (view := principal.view(row["keyspace"])) is None:
        return row

    def shown(encoded: str, labels: Mapping[bytes, bytes]) -> tuple[str, str]:
        if (key := b64decode(encoded)) and not view.shows(key):
            key = labels.get(key, HIDDEN_KEY)
        return key.decode("utf-8", "backslashreplace"), b64encode(key).decode()

    row = row.copy()
    row["start"], row["start_base64"] = shown(row["start_base64"], labels)
    row["end"], row["end_base64"] = shown(row["end_base64"], labels)
    if (group := row["large_group"]) is not None:
        name, encoded = shown(group["name_base64"], {})
        row["large_group"] = group | {"name": name, "name_base64": encoded}
    return row


def status(principal: Principal, whole: documents.Status) -> documents.Status:
    if principal.role == "admin":
        return whole
    findings = [finding | {"detail": ""} for finding in whole["disk"]["findings"]]
    replicas = [one | {"problem": without_keys(one["problem"])} for one in whole["shards"]]
    return whole | {"disk": whole["disk"] | {"findings": findings}, "shards": replicas}


def operators(principal: Principal, rows: list[documents.Operator]) -> list[documents.Operator]:
    if principal.role == "admin":
        return rows
    return [
        row
        | {
            "error": without_keys(row["error"]),
            "history": [one | {"event": without_keys(one["event"])} for one in row["history"]],
        }
        for row in rows
    ]


def events(principal: Principal, rows: list[documents.Event]) -> list[documents.Event]:
    return rows if principal.role == "admin" else [row | {"text": without_keys(row["text"])} for row in rows]


def beat(principal: Principal, whole: documents.Beat) -> documents.Beat:
    return whole | {"operators": operators(principal, whole["operators"]), "events": events(principal, whole["events"])}


def archives(principal: Principal, rows: list[documents.Archive]) -> list[documents.Archive]:
    if principal.role == "admin":
        return rows
    return [row | {"prune_error": row["prune_error"] and without_keys(row["prune_error"])} for row in rows]


def standby(principal: Principal, whole: documents.Standby) -> documents.Standby:
    if principal.role == "admin" or not whole["problem"]:
        return whole
    result = whole.copy()
    result["problem"] = without_keys(whole["problem"])
    if whole["following"] is not None:
        result["following"] = whole["following"] | {"problem": result["problem"]}
    return result
