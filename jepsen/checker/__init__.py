"""Checks recorded histories for linearizability and strict serializability.

Read history.py, model.py, search.py, linearizability.py and counterexample.py in that order. set_check.py and
list_append.py need no search.

Invariant: this package imports nothing from the store, so it can check any system's histories.
Invariant: running out of time or memory yields "unknown", never a pass.
"""
