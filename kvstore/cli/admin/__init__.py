"""kvctl's commands that show and change members, shards, keyspaces, credentials and settings.

Read first: cluster.
"""
