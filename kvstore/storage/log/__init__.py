"""The durable Raft logs of all groups: a write-ahead journal in front of one LMDB environment.

Read first: store (the entry point), group_log (one group's view), journaled_env (the write path), journal (file format
and recovery), writes (changes to LMDB), horizon (the age of the entries).

Invariant: a write is acknowledged only after its journal record is synced.
Invariant: entries stay in memory until LMDB has them, so the journal is read only at startup.
"""
