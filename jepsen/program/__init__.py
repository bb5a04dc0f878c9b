"""`jepsen.simulate`: runs a user's program against the simulated cluster of jepsen.sim.

Read first: run (the entry point), cluster (what the program sees), then fast_forward.

Invariant: a run depends only on the program, the options and the seed, not on earlier runs or the process.
"""
