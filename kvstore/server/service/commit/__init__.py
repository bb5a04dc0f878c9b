"""Two-phase commit of transactions and batches that span shards. See docs/internals/protocol.md.

Read first: coordinator, which runs the protocol on the node that received the request, and resolver, which finishes
what a coordinator left behind. Both end an attempt through finisher. admission limits the commits in progress. parts
divides a request and assembles its result. A shard's side is in state/participant.

Invariant: all state that an outcome depends on is in the shards, so any node may die at any step.
Source: M. Aguilera et al., "Sinfonia: a new paradigm for building scalable distributed systems", SOSP 2007.
"""
