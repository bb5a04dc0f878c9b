"""The pytest plugin of this package: `kvstore_cluster`, a running cluster of three nodes for one test.

    async def test_my_service(kvstore_cluster):
        async with kvstore_cluster.client() as kv:
            ...

    def test_my_script(kvstore_cluster):
        kv = kvstore_cluster.sync_client()

Invariant: only the fixtures import the store, so pytest starts on platforms where a node cannot run.
"""

from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from kvstore.testing import LocalCluster, ThreadedCluster


@pytest.fixture(name="kvstore_cluster")
def running_cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster | ThreadedCluster]:
    """Three nodes on free ports of 127.0.0.1: a LocalCluster in a pytest-asyncio test, otherwise a ThreadedCluster."""
    try:
        from kvstore.testing import ThreadedCluster
    except ImportError as error:
        pytest.fail(f"kvstore_cluster cannot run nodes on this platform: {error}", pytrace=False)
    if _runs_on_asyncio(request.node):
        yield request.getfixturevalue("_kvstore_local_cluster")
    else:
        with ThreadedCluster(nodes=3) as cluster:
            yield cluster


try:
    import pytest_asyncio
except ImportError:

    def _runs_on_asyncio(item: pytest.Item) -> bool:
        return False

else:

    def _runs_on_asyncio(item: pytest.Item) -> bool:
        if hasattr(pytest_asyncio, "is_async_test"):  # since 0.23
            return pytest_asyncio.is_async_test(item)
        return item.get_closest_marker("asyncio") is not None

    @pytest_asyncio.fixture
    async def _kvstore_local_cluster() -> AsyncIterator[LocalCluster]:
        from kvstore.testing import LocalCluster

        async with LocalCluster(nodes=3) as cluster:
            yield cluster
