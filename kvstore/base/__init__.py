"""Definitions that both a node and its callers need: error codes, limits, ids and the administrative documents.

Read first: errors, limits. What only a node needs belongs in server/.

Invariant: this package imports no other package of the store, and opens no files or sockets.
Invariant: field order in shards.py is a wire and disk format. New fields go at the end and have a default.
"""
