"""Passes the message and the traceback of an error through the codec, since they may quote any value.

Invariant: only a Diagnosis stays readable, besides the error's type. A new kind of error is thus hidden by default.
"""

from contextlib import suppress

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.runs.records import Diagnosis, Failure
from kvstore.runs.views import ENCODED
from kvstore.workflows.errors import CodecError
from kvstore.workflows.values.payload import Payloads


def hidden(payloads: Payloads, failure: Failure) -> Failure:
    """What a reader without the codec may see."""
    if payloads.codec is None:
        return failure
    message = failure.message if isinstance(failure.message, Diagnosis) else ENCODED
    return Failure(failure.type, message, "", failure.position)


def sealed(payloads: Payloads, failure: Failure) -> Failure:
    """The form to store. If the codec fails, only the worker's log has the text."""
    stored = hidden(payloads, failure)
    if (stored.message, stored.traceback) == (failure.message, failure.traceback):
        return failure
    with suppress(CodecError):
        return replace(stored, sealed=payloads.seal(msgpack.encode((str(failure.message), failure.traceback))))
    return stored


def opened(payloads: Payloads, failure: Failure) -> Failure:
    """Raises CodecError."""
    if not failure.sealed:
        return failure
    message, traceback = msgpack.decode(payloads.open(failure.sealed), type=tuple[str, str])
    return Failure(failure.type, message, traceback, failure.position)


def shown(payloads: Payloads, failure: Failure) -> Failure:
    """For a caller, who gets `<encoded>` without the key."""
    with suppress(CodecError):
        failure = opened(payloads, failure)
    return Failure(failure.type, str(failure.message), failure.traceback, failure.position)
