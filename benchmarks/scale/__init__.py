"""Measures puts and gets by number of keys, shards and nodes, and by value size: `make scale`.

Read points.py first (what is measured), then subject.py (the cluster for one point), results.py and page.py.

Invariants:
- The clusters of one axis run side by side and get load in turn, so background noise affects them equally.
- Everything printed, plotted or published is computed from the result JSON alone.
"""
