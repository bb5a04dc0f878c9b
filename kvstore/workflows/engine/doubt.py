"""Tells whether an attempt that has failed may have acted all the same."""

import re

from kvstore.workflows.errors import PayloadError

CAUSES_MAX = 20

# Libraries derive their errors from no common class, but name them alike.
_UNSENT = re.compile("ConnectionRefused|Connect(ion)?Timeout|PoolTimeout|gaierror")
_UNANSWERED = re.compile(
    "Timeout|Connection(Reset|Closed|Lost)|Disconnected|RemoteProtocolError|IncompleteRead|ClientPayloadError"
)


def leaves_doubt(error: BaseException) -> bool:
    """The first of its causes that is specific decides. A PayloadError has lost the step's result."""
    cause: BaseException | None = error
    doubt = isinstance(error, PayloadError)
    for _ in range(CAUSES_MAX):
        if cause is None:
            break
        names = " ".join(kind.__name__ for kind in type(cause).__mro__)
        if (unsent := _UNSENT.search(names)) or _UNANSWERED.search(names):
            return not unsent
        doubt |= "ConnectionError" in names
        cause = cause.__cause__ if cause.__suppress_context__ else cause.__context__
    return doubt
