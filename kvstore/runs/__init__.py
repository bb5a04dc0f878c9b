"""The stored format of workflow runs, and the transactions on it. The workflow library and the REST API share it.

Read first: keys, records, transitions (the wake-up protocol), control (start, signal, cancel, retry, delete), queries.
Schedules are in ticks, schedules and schedule_control. fork extends retry. streams reads what runs emit,
and outcomes waits for their results.

Invariant: nothing here reads a clock or draws random numbers. Times are Unix milliseconds on the store's clock.
"""
