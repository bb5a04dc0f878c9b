"""Watches. Any node serves a whole watch, over any number of shards.

    local replicas -> tail --+
                             +-> feed -> live watchers, found through `index`
    leaders -> pollers ------+
    `recent` or history -> catch_up -> watchers that are listing, resuming or slow

Read first: hub (opening, limits and access), then feed and catch_up. A Delta is true whoever reported it, so sources
may overlap or change at any time.

Invariant: a position advances only over a Delta that continues it, so no change is lost or repeated.
Invariant: nothing is queued for a watcher that is not ready. It keeps only its position.
Invariant: sending and catching up run in slices, in turn by keyspace (resources/long_work.py).
"""
