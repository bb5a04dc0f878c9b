"""Returns a range of a live keyspace to an earlier time, by ordinary conditional writes.

Read first: docs/rewind.md, then plan, past and run.
"""
