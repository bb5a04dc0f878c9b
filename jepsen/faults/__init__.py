"""Fault definitions that do not depend on how a fault is injected.

Read catalogue.py first. network.py has the partition shapes. scheduler.py picks faults during a real run; a simulation
draws its schedule in advance (sim/plan.py) so that it can be shrunk. permanent.py draws the faults that
are left on a minority.

Invariant: this package imports neither an injector nor the store.
"""
