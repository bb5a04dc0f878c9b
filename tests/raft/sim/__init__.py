"""Command line and mutation tests for the Raft simulator in jepsen/raft_sim. Start with runner.py.

    python -m tests.raft.sim --seeds 1..2000        run many seeds on all CPUs
    python -m tests.raft.sim --seed 123 --trace     print every event of one seed
    python -m tests.raft.sim --mutation NAME --seeds 1..500 --profile P     break one rule of raft/; must fail
    python -m tests.raft.sim --judge                find a failing seed for every mutation

When you add an invariant to the checker, add a mutation that violates it to mutations.py.
"""
