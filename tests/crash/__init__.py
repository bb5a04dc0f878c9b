"""Fault injection on real processes and files: SIGKILL, SIGSTOP, bit flips, truncation, full disks, power loss.

Invariant of all tests here: acknowledged writes survive, definitely rejected writes are absent, and no write is applied
twice.
"""
