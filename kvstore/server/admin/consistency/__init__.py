"""Compares a shard's replicas by hash and rebuilds those that differ.

Read operations first (the service on each node), then check (one run on the leader), report (the verdict) and schedule.

Invariant: only hashes taken at the same log index are compared.
Invariant: a replica is rebuilt only if a majority of all voters has the same hash.
"""
