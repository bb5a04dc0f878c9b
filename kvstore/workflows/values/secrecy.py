"""Recognizes the values that a program has marked as secret. They are stored only through a codec."""

from contextlib import suppress
from typing import Any

from msgspec import msgpack

from kvstore.runs import envelope
from kvstore.workflows.errors import CodecError, PayloadError
from kvstore.workflows.values import hints

REMEDY = "Pass a `codec` to every Worker and Workflows, or let the step that needs the secret fetch it"
SENT_REMEDY = (
    "Whoever may read the run can see it: delete the run, and send the secret through a Workflows that has the codec. "
    "If it may be readable, change its hint to `str`"
)


class CodecRequired(CodecError, PayloadError):
    """A value is marked as secret, and there is no codec to encrypt it. On a worker, this pauses the run."""


def is_among(secret: Any, data: bytes) -> bool:
    """Whether the payload has the secret's value."""
    with suppress(TypeError, ValueError, OverflowError):
        value = secret.get_secret_value()
        return bool(data) and (value if isinstance(value, bytes) else msgpack.encode(value)) in data
    return False


def was_stored_openly(stored_input: bytes) -> bool:
    """Whether a release before 0.7.0 has stored a secret in this input, or a run that such a release began has."""
    if b"Secret" not in stored_input:
        return False
    notes = envelope.unpack(envelope.from_input(stored_input))[1].values()
    return any(not one.typed and (hints.SECRETS.intersection(one.classes) or b"Secret" in one.state) for one in notes)
