"""How a round can end."""

from enum import StrEnum


class Outcome(StrEnum):
    HARMLESS = "harmless"  # nothing needed repair
    REBUILT = "replica rebuilt"
    REWRITTEN = "file rewritten"
    CRASHED = "process crashed"  # and repaired itself after a restart
    REPLACED = "node replaced"

    WRONG_ANSWER = "wrong answer"
    SHORT_COPY = "short copy"
    NO_ANSWER = "no answer"  # a request failed although the client retried it
    CRASH_LOOP = "crash loop"
    SPREAD = "healthy node failed"
    NOT_REPAIRED = "not repaired"
    DISPLACED = "node displaced"  # intact files were set aside, or a copy took their place
    IMPOSTOR = "wrong node ran"  # a copy, or an emptied directory
    DROPPED = "history dropped"  # lost writes were not set aside
    FALSE_ALARM = "false alarm"
    NOT_SET_UP = "not set up"  # the round failed before its damage

    @property
    def is_failure(self) -> bool:
        return self not in (Outcome.HARMLESS, Outcome.REBUILT, Outcome.REWRITTEN, Outcome.CRASHED, Outcome.REPLACED)


class RoundFailed(Exception):
    def __init__(self, outcome: Outcome, reason: str) -> None:
        super().__init__(reason)
        self.outcome = outcome
