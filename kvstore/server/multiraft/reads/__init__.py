"""Confirms linearizable reads for all groups of a node.

Read first: read_index, then shared_rounds. gets is the fast path for the Python client's gets.
"""
