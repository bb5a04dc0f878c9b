"""A GET for loops that poll a starting server, and so discard its errors."""

import json
from urllib.error import HTTPError
from urllib.request import urlopen


def get_text(url, seconds=10):
    """Raises OSError. An HTTPError that was left open would fail whichever test runs when it is collected."""
    try:
        with urlopen(url, timeout=seconds) as answer:
            return answer.read().decode()
    except HTTPError as error:
        error.close()
        raise


def get_json(url, seconds=10):
    return json.loads(get_text(url, seconds))
