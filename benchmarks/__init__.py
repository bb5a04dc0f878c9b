"""The benchmarks: `python -m benchmarks`. README.md has the methods, and docs/benchmarks.md the main results.

Read first: subjects/__init__ (what is measured), run (sizes and alternating rounds), then report (tables and
publishing). To add a subject, write a function from a `Run` to tables, list it, and give it markers in the page.

Invariant: servers listen on loopback, and no process outlives the runner.
"""
