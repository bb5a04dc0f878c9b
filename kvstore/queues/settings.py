"""A queue's settings and limits, and the checks of its arguments."""

from dataclasses import dataclass

from kvstore.base.errors import Invalid, TooLarge

NAME_BYTES_MAX = 200  # also of a deduplication id: both fit in one key
PARTITIONS_MAX = 64
ATTEMPTS_MAX = 1_000_000
SECONDS_MIN = 0.001
SECONDS_MAX = 10 * 365 * 86_400


@dataclass(frozen=True, slots=True)
class Settings:
    """Times are in seconds. Only `partitions` is stored; None means the stored number, or else 1."""

    visibility: float = 30
    max_attempts: int = 5
    backoff: float = 1
    max_backoff: float = 300
    dedup_window: float = 300
    partitions: int | None = None

    def __post_init__(self) -> None:
        checked_seconds("visibility", self.visibility, SECONDS_MIN)
        checked_count("max_attempts", self.max_attempts, ATTEMPTS_MAX)
        checked_seconds("backoff", self.backoff)
        checked_seconds("max_backoff", self.max_backoff)
        checked_seconds("dedup_window", self.dedup_window, SECONDS_MIN)
        if self.partitions is not None:
            checked_count("partitions", self.partitions, PARTITIONS_MAX)


def checked_seconds(name: str, seconds: float, least: float = 0) -> float:
    if not isinstance(seconds, int | float):
        raise TypeError(f"{name} must be a number of seconds, not {type(seconds).__name__}")
    if not least <= seconds <= SECONDS_MAX:
        raise Invalid(f"{name} must be between {least:g} seconds and ten years")
    return seconds


def checked_count(name: str, count: int, most: int) -> int:
    if not isinstance(count, int):
        raise TypeError(f"{name} must be an int, not {type(count).__name__}")
    if not 1 <= count <= most:
        raise Invalid(f"{name} must be between 1 and {most:,}")
    return count


def checked_size(what: str, data: bytes) -> bytes:
    if not data:
        raise Invalid(f"{what} is empty")
    if len(data) > NAME_BYTES_MAX:
        raise TooLarge(f"{what} has more than {NAME_BYTES_MAX} bytes")
    return data


DEFAULTS = Settings()
