"""Reads the root token file: one token, or two during rotation. Lines that start with # are comments."""

import logging
import re
from collections.abc import Callable, Sequence
from pathlib import Path

from kvstore.base.decoding import decode_text
from kvstore.base.limits import MIB
from kvstore.cli.text_input import read_bounded

log = logging.getLogger("kvstore.serve")

_TOKEN = re.compile(r"[!-~]{16,1024}")
_HINT = "generate one: head -c 32 /dev/urandom | base64 > FILE"


def read_root_tokens(path: Path) -> tuple[str, ...]:
    """Raises ValueError. Messages never quote the file's content."""
    try:
        text = decode_text(read_bounded(path, MIB))
    except OSError as error:
        raise ValueError(f"can't read {path}: {error.strerror}") from None
    except ValueError:
        raise ValueError(f"{path} is not a short text file ({_HINT})") from None
    tokens = tuple(line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#"))
    if not 1 <= len(tokens) <= 2:
        raise ValueError(f"{path} has {len(tokens)} tokens: expected one, or two during rotation ({_HINT})")
    if not all(map(_TOKEN.fullmatch, tokens)):
        raise ValueError(f"a token in {path} must be 16 to 1024 ASCII characters without spaces ({_HINT})")
    return tokens


def reload_root_tokens(path: Path, use: Callable[[Sequence[str]], None]) -> None:
    """An invalid file changes nothing."""
    try:
        use(read_root_tokens(path))
    except ValueError as error:
        log.error("root tokens not reloaded, keeping the current ones: %s", error)
    else:
        log.info("root tokens reloaded", extra={"file": str(path)})
