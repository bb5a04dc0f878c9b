"""Gives backups and archive followers their access to a running cluster, over REST.

Read first: rest_cluster (snapshots), then shard_reader (their pieces).
"""
