"""The work behind the client's calls that need more than one operation, such as scans, watches and transactions.

Each module serves one feature, whose public classes are in the parent package.

Read first: ranges (an operation in steps), then renewer (background work).
"""
