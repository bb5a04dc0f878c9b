"""Offline recovery from permanent quorum loss: turns the surviving data directories into a new cluster.

Read docs/recovery.md first, then survey (inspects a directory), verify (reads a replica in full), plan (chooses the
replicas to keep), repairs (checks the references between them) and carry_out (applies the plan).

Raft's guarantees do not apply: data that only the lost nodes held is gone, even if it was acknowledged.

Invariant: recovery holds the directory lock, so it never runs concurrently with the node.
Invariant: nodes outside the plan cannot rejoin, because the new cluster id fails their handshake.
"""
