"""Decides where replicas and leaders are placed and when shards split or merge, and executes those decisions.

Read docs/placement.md first, then model/ (the cluster view and plans), schedulers/ (view to plans), execution/ (running
a plan) and driver (the loop that connects them). service runs the driver on the meta leader and sends each node's
reports; coordinator is the background loop of every node. forecast runs the schedulers ahead, to warn operators.

Invariant: placement only proposes changes; each shard's Raft group commits them.
Invariant: losing the meta group stops placement changes, but never reads or writes.
"""
