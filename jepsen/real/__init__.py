"""Injects faults into a cluster of real `kvstore serve` processes.

Read run.py, cluster.py and nemeses/base.py first. switch.py and router.py implement the network in links.py. machine.py
provides faulty disks and clocks. run_report.py writes the results.

Invariant: a run leaves nothing behind except its output directory.
"""
