"""`kvctl bench` and its load generator.

Read first: load.
"""
