"""The class that checks a workflow's `cron`. It is defined in kvstore.runs, because nodes check schedules too."""

from kvstore.runs.ticks import Schedule

__all__ = ["Schedule"]
