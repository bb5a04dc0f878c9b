"""Admits, removes and replaces the cluster's members. meta/members defines their records.

Read first: membership, then removal and replacement, which refuse a change that would lose a shard.
"""
