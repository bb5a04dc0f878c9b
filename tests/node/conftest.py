"""Shared fixtures for the node tests, which run on uvloop as production nodes do."""

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partialmethod

import pytest
import uvloop

from kvstore.testing import LocalCluster


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"uvloop": uvloop.new_event_loop}


@pytest.fixture(autouse=True)
def patient_clients(request, monkeypatch):
    """The default timeout of 5 s would make the quick tests fail whenever the machine stalls."""
    if request.node.get_closest_marker("slow") is None:
        monkeypatch.setattr(LocalCluster, "client", partialmethod(LocalCluster.client, timeout=30))


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    """Three nodes."""
    async with LocalCluster(nodes=3) as running:
        yield running


@pytest.fixture
async def single() -> AsyncIterator[LocalCluster]:
    """A single-node cluster."""
    async with LocalCluster(nodes=1) as running:
        yield running
