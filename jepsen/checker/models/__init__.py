"""Looks up models by name and detects the model of a history.

To add one, subclass jepsen.checker.model.Model, implement `initial` and `step`, and list it in MODELS.
"""

from collections.abc import Callable

from jepsen.checker.history import History, Value
from jepsen.checker.model import Model
from jepsen.checker.models.append import AppendStore
from jepsen.checker.models.collections import CounterModel, QueueModel, SetModel
from jepsen.checker.models.lock import Lock, MultiRegister
from jepsen.checker.models.register import Register

MODELS: dict[str, Callable[[Value], Model]] = {
    "register": Register,
    "kv-append": lambda _: AppendStore(),
    "set": lambda _: SetModel(),
    "counter": CounterModel,
    "queue": lambda _: QueueModel(),
    "lock": lambda _: Lock(),
    "multi-register": MultiRegister,
}
"""Name -> model factory, taking an initial value (None for the default)."""
ALIASES = {"cas-register": "register", "mutex": "lock", "append": "kv-append"}


def model_named(name: str, initial: Value = None) -> Model:
    """Raises KeyError for an unknown name."""
    return MODELS[ALIASES.get(name, name)](initial)


def guess(history: History) -> str:
    """Pick the model that supports all functions in the history. Results distinguish a set from a counter."""
    used = history.functions()
    if used <= {"read", "add"} and "add" in used:
        reads = [one.output for one in history.operations if one.f == "read" and one.known and not one.silent]
        return "counter" if reads and all(isinstance(output, int) for output in reads) else "set"
    for name in MODELS:
        if used <= MODELS[name](None).functions:
            return name
    raise ValueError(f"no model supports all of {', '.join(sorted(used))}; specify one with --model")
