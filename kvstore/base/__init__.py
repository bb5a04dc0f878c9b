"""Definitions shared by every layer: error codes, limits, ids, configuration and metrics.

Read first: errors, limits.

Invariant: this package imports no other package of the store, and opens no files or sockets.
Invariant: field order in shards.py is a wire and disk format. New fields go at the end and have a default.
"""
