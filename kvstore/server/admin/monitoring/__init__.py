"""What a node reports: its status, its readiness, its statistics and the cluster's recent events.

Read first: status, then observation. base/documents declares the fields, and cli/diagnosis draws the conclusions.
"""
