"""Takes an operation from its call to its result: batching, retries, deadlines and back-pressure.

Read first: submitter (the entry for every feature), dispatcher (routing and retries), batcher (framing).
A client has all of this once for each of its keyspaces, over the same connections (network/connections.py).
"""
