"""The cost budget: `python -m benchmarks.cost` counts bytecodes per operation, and compares them with figures.json.

Read first: loads (what is counted), meter (how), then budget (the verdict). The meter runs three `node` processes and
one `caller`. Each has a `probe`, through which the meter stops its `clock`, gives it turns and reads its `counter`.

Invariant: the machine's speed and load do not affect a count. Time stands still, and one process runs at a time.
Invariant: servers listen on loopback, and no process outlives the meter.
"""
