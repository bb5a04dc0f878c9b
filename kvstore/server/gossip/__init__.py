"""Spreads node liveness and shard leadership with SWIM and Lifeguard.

Gossip is only a hint: no guarantee of the store depends on it. Updates about a node are merged by (incarnation, state),
so the newest wins in any delivery order.

Read first: member (records and their order), swim (the protocol core), hint and leader_hints (shard leadership), driver
(UDP, push-pull and timers). See docs/internals/gossip.md.

Invariant: all modules except driver, endpoint, resolver and push_pull are pure: time and randomness are arguments.
"""
