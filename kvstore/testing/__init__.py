"""Clusters for tests, in this process or as real processes."""

from kvstore.testing.local_cluster import START_SECONDS_MAX, TEST_MAP_BYTES, FreePort, LocalCluster, ThreadedCluster
from kvstore.testing.process_cluster import ProcessCluster

__all__ = ["START_SECONDS_MAX", "TEST_MAP_BYTES", "FreePort", "LocalCluster", "ProcessCluster", "ThreadedCluster"]
