"""The one entry for every front end: validates a batch of operations, admits it and hands it to the router.

Read first: protocol (what a front end may call), then service and gate. key_view says what a caller sees of keys.

Invariant: front ends reach the router only through this package. Checks run once per batch, not once per key.
"""
