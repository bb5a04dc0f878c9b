"""Real clusters for tests and benchmarks.

Read first: local_cluster (`LocalCluster` and `ThreadedCluster` run nodes in this process), then process_cluster
(`ProcessCluster` runs one process per node). polling has `until` and `eventually`, which wait for a condition.

Invariant: nodes listen on loopback and stop when the cluster's context exits.
Invariant: this package imports neither kvstore.cli nor jepsen.
"""

from kvstore.testing.local_cluster import START_SECONDS_MAX, TEST_MAP_BYTES, FreePort, LocalCluster, ThreadedCluster
from kvstore.testing.process_cluster import ProcessCluster

__all__ = ["START_SECONDS_MAX", "TEST_MAP_BYTES", "FreePort", "LocalCluster", "ProcessCluster", "ThreadedCluster"]
