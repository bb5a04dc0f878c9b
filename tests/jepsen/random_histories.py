"""Tiny random histories of each model, recorded from a made-up object."""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from jepsen.checker.history import History, Operation, Value
from jepsen.checker.models.lock import HELD
from tests.jepsen.brute import DECLINED, Recorder, Refused, spoiled

Call = tuple[str, Value, Value]


@dataclass
class Kind:
    """How to generate histories for one model."""

    call: Callable[[random.Random, int], Call]
    apply: Callable[[dict[Value, Value], str, Value, Value], Value]
    answers: Callable[[Operation], Sequence[Value]]
    model: str


def _register_call(rng: random.Random, number: int) -> Call:
    f = rng.choice(["read", "read", "write", "cas", "cas", "delete"])
    key = rng.choice(["a", "a", "a", "b"])
    if f == "cas":
        return f, key, (rng.randrange(3), rng.randrange(3))
    return f, key, rng.randrange(3) if f == "write" else None


def _unique_call(rng: random.Random, number: int) -> Call:
    f = rng.choice(["read", "write", "cas"])
    return f, "a", (rng.randrange(number + 1), number) if f == "cas" else number if f == "write" else None


def _few_values_call(rng: random.Random, number: int) -> Call:
    """Use only two values, so that the checker cannot infer the writer from a value."""
    f = rng.choice(["read", "write", "write", "cas"])
    return f, "a", (rng.randrange(2), rng.randrange(2)) if f == "cas" else rng.randrange(2) if f == "write" else None


def _register_apply(states: dict[Value, Value], f: str, key: Value, value: Value) -> Value:
    now = states.get(key)
    if f == "read":
        return now
    if f == "cas":
        assert isinstance(value, tuple)
        if now != value[0]:
            return Refused(now) if now == 1 else Refused()
        states[key] = value[1]
        return value
    states[key] = None if f == "delete" else value
    return value


def _register_answers(one: Operation) -> Sequence[Value]:
    return [0, 1, 2, 3, None] if one.f == "read" else []


def _append_call(rng: random.Random, number: int) -> Call:
    f = rng.choice(["get", "get", "append", "append", "put"])
    return f, rng.choice("aab"), None if f == "get" else rng.choice(["x", "y", str(number)])


def _token_call(rng: random.Random, number: int) -> Call:
    f = rng.choice(["get", "get", "append", "append", "append", "put"])
    return f, "a", None if f == "get" else f"{number}."


def _token_answers(one: Operation) -> Sequence[Value]:
    if one.f != "get":
        return []
    seen = str(one.output)
    return [seen[2:], seen[:-2], seen + "3.", seen[2:] + seen[:2], seen[:2] + seen[4:]]


def _append_apply(states: dict[Value, Value], f: str, key: Value, value: Value) -> Value:
    now = str(states.get(key, ""))
    if f == "get":
        return now
    states[key] = str(value) if f == "put" else now + str(value)
    return value


def _append_answers(one: Operation) -> Sequence[Value]:
    return ["", "x", "xy", str(one.output)[:-1], str(one.output) + "x"] if one.f == "get" else []


def _set_call(rng: random.Random, number: int) -> Call:
    f = rng.choice(["add", "add", "read", "remove", "contains"])
    return f, None, None if f == "read" else rng.randrange(4)


def _growing_call(rng: random.Random, number: int) -> Call:
    f = rng.choice(["add", "read"])
    return f, None, None if f == "read" else rng.choice([number, number, rng.randrange(3)])


def _set_apply(states: dict[Value, Value], f: str, key: Value, value: Value) -> Value:
    now = states.get(key, frozenset())
    assert isinstance(now, frozenset)
    if f == "read":
        return tuple(sorted(now, key=str))
    if f == "contains":
        return value in now
    states[key] = now | {value} if f == "add" else now - {value}
    return value


def _set_answers(one: Operation) -> Sequence[Value]:
    if one.f == "contains":
        return [True, False]
    if one.f != "read" or not isinstance(one.output, tuple):
        return []
    return [one.output[1:], (*one.output, 0), (*one.output, 1), one.output[:-1]]


def _counter_call(rng: random.Random, number: int) -> Call:
    f = rng.choice(["add", "read", "incr"])
    return f, None, None if f == "read" else rng.choice([1, 1, 2, 0])


def _up_and_down_call(rng: random.Random, number: int) -> Call:
    f = rng.choice(["add", "read", "incr"])
    return f, None, None if f == "read" else rng.choice([1, -1, 2, 0])


def _counter_apply(states: dict[Value, Value], f: str, key: Value, value: Value) -> Value:
    now = states.get(key, 0)
    assert isinstance(now, int)
    if f == "read":
        return now
    assert isinstance(value, int)
    states[key] = now + value
    return now + value if f == "incr" else value


def _counter_answers(one: Operation) -> Sequence[Value]:
    return [0, 1, 2, 3, 4] if one.f in ("read", "incr") else []


def _queue_call(rng: random.Random, number: int) -> Call:
    f = rng.choice(["enqueue", "dequeue"])
    return f, None, None if f == "dequeue" else rng.choice([number, number, number, 0])


def _queue_apply(states: dict[Value, Value], f: str, key: Value, value: Value) -> Value:
    now = states.get(key, ())
    assert isinstance(now, tuple)
    if f == "enqueue":
        states[key] = (*now, value)
        return value
    states[key] = now[1:]
    return now[0] if now else None


def _queue_answers(one: Operation) -> Sequence[Value]:
    return [None, 0, 1, 2, 3] if one.f == "dequeue" else []


def _lock_call(rng: random.Random, number: int) -> Call:
    return rng.choice(["acquire", "release"]), rng.choice("ab"), rng.choice([None, 1])


def _lock_apply(states: dict[Value, Value], f: str, key: Value, value: Value) -> Value:
    """A faulty lock that grants every fourth request regardless of its state."""
    count = states.get("count", 0)
    assert isinstance(count, int)
    states["count"] = count + 1
    owner = value or HELD
    if f == "acquire" and (states.get(key) is None or count % 4 == 3):
        states[key] = owner
        return value
    if f == "release" and (states.get(key) == owner or count % 4 == 3):
        states[key] = None
        return value
    return DECLINED


def _txn_call(rng: random.Random, number: int) -> Call:
    return (
        "txn",
        None,
        tuple((rng.choice(["read", "write"]), rng.choice("xy"), rng.randrange(3)) for _ in range(rng.randrange(1, 3))),
    )


def _txn_apply(states: dict[Value, Value], f: str, key: Value, value: Value) -> Value:
    assert isinstance(value, tuple)
    answers = []
    for kind, name, new in value:
        if kind == "write":
            states[name] = new
        answers.append((kind, name, states.get(name, 0)))
    return tuple(answers)


def _txn_answers(one: Operation) -> Sequence[Value]:
    assert isinstance(one.output, tuple)
    changed = tuple((kind, name, (value + 1) % 3 if kind == "read" else value) for kind, name, value in one.output)
    return [changed]


KINDS = {
    "register": Kind(_register_call, _register_apply, _register_answers, "register"),
    "few values": Kind(_few_values_call, _register_apply, _register_answers, "register"),
    "unique": Kind(_unique_call, _register_apply, _register_answers, "register"),
    "append": Kind(_append_call, _append_apply, _append_answers, "kv-append"),
    "tokens": Kind(_token_call, _append_apply, _token_answers, "kv-append"),
    "set": Kind(_set_call, _set_apply, _set_answers, "set"),
    "growing set": Kind(_growing_call, _set_apply, _set_answers, "set"),
    "counter": Kind(_counter_call, _counter_apply, _counter_answers, "counter"),
    "up and down": Kind(_up_and_down_call, _counter_apply, _counter_answers, "counter"),
    "queue": Kind(_queue_call, _queue_apply, _queue_answers, "queue"),
    "lock": Kind(_lock_call, _lock_apply, lambda _: [], "lock"),
    "transactions": Kind(_txn_call, _txn_apply, _txn_answers, "multi-register"),
}


def made_up(
    kind: Kind, rng: random.Random, *, calls: tuple[int, int] = (2, 8), clients: tuple[int, int] = (2, 5)
) -> History:
    """Generate a random history, possibly with one wrong result. `calls` and `clients` are half-open ranges."""
    todo = [kind.call(rng, number) for number in range(rng.randrange(*calls))]
    recorder = Recorder(rng, clients=rng.randrange(*clients), lost=rng.choice([0.0, 0.1, 0.3]))
    history = recorder.record(todo, kind.apply)
    if rng.random() < 0.6:
        spoiled(rng, history, kind.answers)
    return history
