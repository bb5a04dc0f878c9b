"""A deterministic simulation of one Raft group, without the store.

A seed chooses the options (swarm.py), requests (workload.py) and faults (nemesis.py). checker.py checks safety at every
step. finale.py then heals at least a quorum and requires progress. Read world.py, replica.py and checker.py first. A
new fault needs a weight in options.py, a draw in swarm.py and an action in nemesis.py.

Invariant: a seed gives the same run on every machine and under every PYTHONHASHSEED.
Invariant: faults stay within Raft's fault model, so every failure is a bug.
"""
