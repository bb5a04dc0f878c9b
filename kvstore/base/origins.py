"""Web origins (RFC 6454), as given to --allowed-origins, and how a program shows that it is no web page."""

import re

PROGRAM_HEADER = "Sec-Kv-Program"  # browsers let no page set a header that starts with Sec-
RESTORE_HEADER = "Kv-Restore"  # on the requests and streams of a restore or import

_ORIGIN = re.compile(r"([a-z][a-z0-9+.-]*)://([a-z0-9._-]+|\[[0-9a-f:.]+\])(?::([0-9]{1,5}))?/?")
_DEFAULT_PORTS = {"http": 80, "https": 443}


def normalize_origin(text: str) -> str:
    """The origin as a browser would send it. Raises ValueError."""
    match = _ORIGIN.fullmatch(text.lower())
    if match is None or int(match[3] or 0) > 65_535:
        raise ValueError(f"{text!r} is not an origin: write SCHEME://HOST[:PORT] in ASCII, without a path or wildcard")
    scheme, host, port = match.groups()
    if port is None or int(port) == _DEFAULT_PORTS.get(scheme):
        return f"{scheme}://{host}"
    return f"{scheme}://{host}:{int(port)}"
