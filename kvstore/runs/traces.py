"""A run's place in a distributed trace: a W3C `traceparent`, then a space and the `tracestate`, if there is one."""

import re

STATE_CHARACTERS_MAX = 512  # what the W3C recommendation asks every system to pass on

_PARENT = re.compile(r"(?!ff)([0-9a-f]{2})(-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2})(-.*)?")


def from_headers(parent: str, state: str = "") -> str:
    """The value of `Run.trace`. A malformed header is dropped, because tracing must never fail a request."""
    match = _PARENT.fullmatch(parent)
    if match is None or (match[1] == "00" and match[3]):  # only later versions may have more fields
        return ""
    usable = 0 < len(state) <= STATE_CHARACTERS_MAX and state.isascii() and state.isprintable()
    return f"00{match[2]} {state}" if usable else f"00{match[2]}"


def to_headers(trace: str) -> dict[str, str]:
    parent, _, state = trace.partition(" ")
    return {"traceparent": parent, "tracestate": state} if state else {"traceparent": parent}
