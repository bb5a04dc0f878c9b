"""What crosses between callers, workflow code and steps: payloads, copies of arguments, and exceptions.

Read first: checks (the rules), payload, signatures, reader, copies, failures.

Invariant: the first execution and a replay see the same values, or the run pauses.
"""
