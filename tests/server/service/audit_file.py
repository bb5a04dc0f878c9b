"""Reads the audit file of a node in this process."""

from kvstore.system import queued_output


def audit_text(path):
    """Includes the lines that are still queued."""
    for output in list(queued_output._open):
        output.drain()
    return path.read_text()
