import pytest

from kvstore.workflows.values import checks


@pytest.fixture(autouse=True)
def _nothing_logged_yet(monkeypatch):
    """A process logs each breach once, so a test would otherwise depend on those before it."""
    monkeypatch.setattr(checks, "_logged", set())
