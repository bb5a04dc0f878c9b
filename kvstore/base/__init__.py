"""Definitions shared by every layer: error codes, limits, ids, configuration, metrics, operations and frames.

Read first: errors, operations (what a client can request), stream (how requests are framed).

Invariant: this package opens no files or sockets and imports no other package of the store.
Invariant: tags and field order in operations, stream and shards are wire and disk formats. New fields go at the end and
           have a default.
"""
