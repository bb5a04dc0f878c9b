"""Finds the runs that are due, admits them within their limits, and claims them for a worker.

Read first: membership, then queues, dispatcher and runner. arrivals and gatekeeper apply concurrency and rate limits.
"""
