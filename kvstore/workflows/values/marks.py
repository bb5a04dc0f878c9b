"""Marks the journal entry of a step whose result does not read back as it was returned.

The step has had its effect, so its result is stored all the same. The mark has the breach and the result's fingerprint,
by which each reader can tell whether its own type hint restores the value.

Invariant: a mark is kept in `Entry.validated`.
"""

from contextlib import suppress
from typing import Any

from msgspec import msgpack

from kvstore.workflows.values import differences
from kvstore.workflows.values.checks import Breach
from kvstore.workflows.values.payload import Payloads
from kvstore.workflows.values.signatures import Written

PREFIX = b"\xc1c"
_HAS_RUN = "The step is not repeated, so if no hint fits what it returned, turn `strict` off to accept the change"
_FROM_NOW_ON = "A new run gets a standard class as it was returned, and pauses at any other"


def make(written: Written, payloads: Payloads) -> bytes:
    return PREFIX + payloads.seal(msgpack.encode((written.breach, written.fingerprint)))


def check(mark: bytes, value: Any, payloads: Payloads) -> None:
    """Report the breach, unless the value is the one that the step returned."""
    breach, fingerprint = msgpack.decode(payloads.open(mark[len(PREFIX) :]), type=tuple[Breach, bytes])
    with suppress(RecursionError):
        if fingerprint in (differences.fingerprint(value, payloads.converter, bases=one) for one in (False, True)):
            return
    checks = payloads.checks
    checks.report(breach._replace(remedy=f"{breach.remedy}. {_HAS_RUN}" if checks.strict else _FROM_NOW_ON))
