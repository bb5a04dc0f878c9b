"""Keeps user code from blocking, starving or ending its worker.

Read first: supervisor, then watchdog (the event loop) and step_threads (plain steps).
"""
