"""Executes one claimed run.

Read first: replay (determinism, without I/O), execution (effects), attempt (one try of a step), waits, journal.
For how a run ends: stops and cancellation, causes (failure or bug), loose_ends, compensations, exits.
"""
