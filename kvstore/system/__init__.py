"""Sets up the process that a node or command runs in: the interpreter, child processes and file permissions.

Read first: collector.
"""
