"""The tags of a run: names with values, fixed at its start, by which it can be listed.

Invariant: a run's index keys are written with its record, and deleted with it. They hold a digest of the tag, so
           readers compare the tags in the record.
"""

from collections.abc import Iterable, Mapping

from kvstore.base.errors import Invalid
from kvstore.runs.limits import NAME_BYTES_MAX, TAG_VALUE_BYTES_MAX, TAGS_MAX


def checked_tags(tags: Mapping[str, str] | None) -> dict[str, str]:
    """A copy, sorted by name. Raises Invalid."""
    if tags is None:
        return {}
    if not isinstance(tags, Mapping):
        raise Invalid(f"tags must be a dict of strings, not {tags!r:.60}")
    if len(tags) > TAGS_MAX:
        raise Invalid(f"there are {len(tags)} tags; at most {TAGS_MAX} are allowed")
    for name, value in tags.items():
        _check_text(name, "a tag's name", NAME_BYTES_MAX)
        if not name or "=" in name:
            raise Invalid(f"a tag's name cannot be empty or contain '=': {name!r}")
        _check_text(value, f"the value of tag {name!r}", TAG_VALUE_BYTES_MAX)
    return dict(sorted(tags.items()))


def parse_tags(texts: Iterable[str]) -> dict[str, str]:
    """Each text is NAME=VALUE. Raises Invalid."""
    tags: dict[str, str] = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not equals:
            raise Invalid(f"a tag must have the form NAME=VALUE, not {text!r:.60}")
        if tags.setdefault(name, value) != value:
            raise Invalid(f"the tag {name!r:.60} has two values")
    return checked_tags(tags)


def _check_text(text: object, what: str, limit: int) -> None:
    if not isinstance(text, str):
        raise Invalid(f"{what} must be a string, not {text!r:.60}")
    try:
        size = len(text.encode())
    except UnicodeError:
        raise Invalid(f"{what} must be valid Unicode") from None
    if size > limit:
        raise Invalid(f"{what} has {size} bytes; at most {limit} are allowed")
