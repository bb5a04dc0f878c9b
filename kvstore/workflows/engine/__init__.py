"""Executes one claimed run.

Read first: replay (determinism, without I/O), execution (effects), attempt (one try of a step), waits, journal.
"""
