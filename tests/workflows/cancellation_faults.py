"""Known faults of workflow cancellation on some Python versions. The marks are strict, so a repair must remove them."""

import sys

import pytest

LOSES_CANCELLATION = pytest.mark.xfail(
    (3, 12, 8) <= sys.version_info < (3, 13),
    strict=True,
    raises=AssertionError,
    reason="from Python 3.12.8 on, a group withdraws its cancellation in TaskGroup._aexit, where the engine misses it",
)
INTERRUPTS_CLEANUP = pytest.mark.xfail(
    sys.version_info >= (3, 13),
    strict=True,
    raises=AssertionError,
    reason="from Python 3.13 on, a failed group cancels its parent again at once, which interrupts the cleanup",
)
