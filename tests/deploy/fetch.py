"""A GET for loops that poll a starting server, and so discard its errors."""

import json
from urllib.error import HTTPError
from urllib.request import urlopen


def get_json(url, seconds=10):
    """Raises OSError. An HTTPError that was left open would fail whichever test runs when it is collected."""
    try:
        with urlopen(url, timeout=seconds) as answer:
            return json.load(answer)
    except HTTPError as error:
        error.close()
        raise
