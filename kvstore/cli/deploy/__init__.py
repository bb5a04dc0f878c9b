"""Deployment on machines with systemd: `kvctl bundle` writes a cluster's files, and `kvstore install` applies a host's.

Read first: description (what a bundle records), then contents, then install.
`files/` links to the repository's `deploy/`, so that the wheel holds those files.
"""
