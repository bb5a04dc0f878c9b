"""What any of the programs needs from Python and Linux: garbage collection, child processes, private files, retries.

Read first: collector.

Invariant: nothing here knows of the store.
"""
