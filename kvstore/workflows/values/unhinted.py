"""Warns of a value that arrives as a string because it has no hint. Code can use such a string without any error.

Released programs rely on the string, so the value cannot be kept or refused.
"""

from __future__ import annotations

import functools
import logging
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any, get_args
from uuid import UUID

from kvstore.workflows.values import hints
from kvstore.workflows.values.instances import plan_of

_BECOME_STRINGS = (Decimal, UUID, date, time, timedelta)

log = logging.getLogger("kvstore.workflows")


class Sampler:
    """Examines the 1st, 2nd, 4th, 8th value and so on, and warns once."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._count = 0
        self._warned = False

    def examine(self, value: Any, hint: Any) -> None:
        self._count += 1
        if self._count.bit_count() == 1 and not self._warned:
            with suppress(NameError, RecursionError):  # the reader reports these
                if kind := _find(value, hint):
                    self._warned = True
                    log.warning("%s has a %s without a type hint, which arrives as a string", self._what, kind.__name__)


sampler_for = functools.lru_cache(1024)(Sampler)  # a step may be redefined in each execution


def _find(value: Any, hint: Any) -> type | None:
    kind: Any = type(value)
    if kind in hints.SCALARS:
        return None
    arguments = get_args(hint := hints.bare(hint))
    if hints.is_union(hint):
        parts = [(value, one) for one in arguments if hints.class_of(one) in (kind, Any)]
    elif hints.is_record(kind):
        plan, hinted = plan_of(kind), hints.class_of(hint) is kind
        if hint is not Any and (plan.has_code or not hinted):  # such an instance keeps its values
            return None
        parts = [(one, hints.fields(hint)[name] if hinted else Any) for name, one in plan.fields_of(value).items()]
    elif hint is not Any and hints.class_of(hint) is not kind:
        return None
    elif kind is tuple and arguments and arguments[-1] is not Ellipsis:
        parts = list(zip(value, arguments, strict=False))
    elif kind is dict:
        parts = [(one, arguments[-1] if arguments else Any) for one in value.values()]
    elif kind in (list, tuple, set, frozenset):
        parts = [(one, arguments[0] if arguments else Any) for one in value]
    else:
        return kind if hint is Any and kind in _BECOME_STRINGS else None
    return next(filter(None, (_find(*part) for part in parts)), None)
