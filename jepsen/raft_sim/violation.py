"""The error raised by a failing run, and its exit codes."""

EXIT_CRASH = 127  # an exception or a failed assertion inside raft/
EXIT_LIVENESS = 128  # no progress within the bound after healing
EXIT_SAFETY = 129  # a safety property was violated


class Violation(Exception):
    """A violated invariant. `invariant` is its stable short name."""

    def __init__(self, invariant: str, text: str, *, exit_code: int = EXIT_SAFETY) -> None:
        super().__init__(f"{invariant}: {text}")
        self.invariant = invariant
        self.text = text
        self.exit_code = exit_code

    def __reduce__(self) -> tuple[object, ...]:
        return (_rebuild, (self.invariant, self.text, self.exit_code))


def _rebuild(invariant: str, text: str, exit_code: int) -> Violation:
    return Violation(invariant, text, exit_code=exit_code)
