"""Reads the subset of EDN that histories use.

Keywords become strings without the colon, vectors and lists tuples, maps dicts, sets frozensets, and nil None. Tags are
dropped. Errors report line numbers.

Source: github.com/edn-format/edn
"""

import re
from collections.abc import Iterator

from jepsen.checker.history import HistoryError

TOKEN = re.compile(r"""[\s,]+|;[^\n]*|"(?:\\.|[^"\\])*"|\#\{|\#_|[()\[\]{}]|[^\s,()\[\]{}";]+|.""", re.DOTALL)
CLOSING = {"(": ")", "[": "]", "{": "}", "#{": "}"}
WORDS = {"nil": None, "true": True, "false": False}
ESCAPES = {"n": "\n", "t": "\t", "r": "\r", "\\": "\\", '"': '"'}
DEPTH_MAX = 64
"""Nesting limit, to prevent stack overflow. Histories need three levels."""

Tokens = Iterator[tuple[str, int]]


def read(text: str) -> Iterator[tuple[object, int]]:
    """Yield each top-level value with its starting line."""
    tokens = _tokens(text)
    yield from ((_value(token, line, tokens, 0), line) for token, line in _kept(tokens, 0))


def read_elements(text: str) -> Iterator[tuple[object, int]]:
    """Like `read`, but expands lists and vectors into their elements, each with its own line."""
    tokens = _tokens(text)
    inside: list[tuple[str, int]] = []  # expected closing brackets, with their opening lines
    for token, line in _kept(tokens, 0):
        if token in ("(", "[") and len(inside) < DEPTH_MAX:
            inside.append((CLOSING[token], line))
        elif inside and token == inside[-1][0]:
            inside.pop()
        else:
            yield _value(token, line, tokens, 0), line
    if inside:
        raise HistoryError(inside[-1][1], "unterminated list")


def _kept(tokens: Tokens, depth: int) -> Tokens:
    """Skip the values discarded by `#_`."""
    for token, line in tokens:
        if token == "#_":
            _value(*_next(tokens, line), tokens, depth + 1)
        else:
            yield token, line


def _tokens(text: str) -> Tokens:
    line = 1
    for found in TOKEN.finditer(text):
        token = found.group()
        if not (token[0].isspace() or token[0] in ",;"):
            yield token, line
        line += token.count("\n")


def _next(tokens: Tokens, line: int) -> tuple[str, int]:
    following = next(tokens, None)
    if following is None:
        raise HistoryError(line, "unterminated value")
    return following


def _value(token: str, line: int, tokens: Tokens, depth: int) -> object:
    if depth > DEPTH_MAX:
        raise HistoryError(line, f"values nested deeper than {DEPTH_MAX}")
    if token in CLOSING:
        return _collection(token, line, tokens, depth)
    if token[0] == '"':
        if len(token) == 1:
            raise HistoryError(line, "unterminated string")
        return re.sub(r"\\(.)", lambda found: ESCAPES.get(found.group(1), found.group(1)), token[1:-1])
    if token[0] == ":":
        return token[1:]
    if token in WORDS:
        return WORDS[token]
    if token in ")]}":
        raise HistoryError(line, f"unexpected {token}")
    if token[0] == "#":  # a tag: use the following value as is
        return _value(*_next(tokens, line), tokens, depth + 1)
    return _number(token)


def _number(token: str) -> object:
    for convert in (int, float):
        try:
            return convert(token.rstrip("NM"))
        except ValueError:
            continue
    return token  # a symbol


def _collection(opening: str, line: int, tokens: Tokens, depth: int) -> object:
    closing = CLOSING[opening]
    items: list[object] = []
    for token, at in _kept(tokens, depth):
        if token == closing:
            break
        items.append(_value(token, at, tokens, depth + 1))
    else:
        raise HistoryError(line, "unterminated value")
    if opening == "{":
        if len(items) % 2:
            raise HistoryError(line, "a map with a key and no value")
        return dict(zip(map(_hashable, items[::2]), items[1::2], strict=True))
    return frozenset(map(_hashable, items)) if opening == "#{" else tuple(items)


def _hashable(value: object) -> object:
    return tuple(sorted((str(k), _hashable(v)) for k, v in value.items())) if isinstance(value, dict) else value
