"""Judges this node's health, and moves its leaderships away while it is unhealthy. See docs/health.md.

Read first: monitor (the checks), then abdication and probation. lag measures the replicas for the cluster's verdict.
"""
