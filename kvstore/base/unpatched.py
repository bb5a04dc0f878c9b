"""Reaches the standard library's own functions in a program that gevent has patched."""

import sys
from typing import Any


def unpatched(module: str, name: str) -> Any:
    """An attribute of an imported standard module, as it was before monkey-patching."""
    monkey = sys.modules.get("gevent.monkey")
    return getattr(sys.modules[module], name) if monkey is None else monkey.get_original(module, name)
