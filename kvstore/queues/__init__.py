"""The stored format of queues, and the transactions on it. `recipes.Queue` and the REST API share it.

Read first: partition (the stored form), control (the operations on a queue), consumer (finding and awaiting messages).

Invariant: time and randomness come from the `Store`, so that queues can be simulated.
"""
