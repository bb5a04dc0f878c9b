"""Decides whether the input of an import is all of its source, by what the input says about itself.

An export's first record has the field START, and its last one has COUNT. They are fields and not lines of their own, so
that every line is still a record for other programs. Only an export without keys has a line without one.
"""

from typing import Any

from kvstore.base.text import counted
from kvstore.cli.text_input import UnreadableInput

START = "export_start"
COUNT = "export_count"
NO_KEYS = {START: True, COUNT: 0}


class IncompleteInput(UnreadableInput):
    """The input lacks records or values that its source had."""

    def __init__(self, line: int, message: str, hint: str) -> None:
        super().__init__(line, message)
        self.hint = hint


class Completeness:
    """Sees every record of one input, bad ones too. Unless `allow_partial`, its methods raise IncompleteInput."""

    def __init__(self, *, allow_partial: bool) -> None:
        self._allow_partial = allow_partial
        self._line = 0  # of the latest record or list
        self._records: int | None = None  # of the export that has begun and not ended

    def add(self, line: int, fields: object) -> bool:
        """Returns False for the line of an export without keys, which is no record."""
        self._line = line
        if not isinstance(fields, dict) or (START not in fields and COUNT not in fields):
            if self._records is not None:
                self._records += 1
            return True
        is_record = fields != NO_KEYS
        if fields.get(START):  # a tool that gives all records the same fields writes null in the others
            self._require_ended()
            self._records = 0
        if self._records is not None:
            self._records += is_record
        if (count := fields.get(COUNT)) is not None:
            if self._records is None:
                self._refuse("an export ends here, but its first record is missing")
            elif count not in (self._records, str(self._records)):
                self._refuse(f"the export has {counted(self._records, 'record')}, but its {COUNT} is {count!r:.20}")
            self._records = None
        return is_record

    def end_list(self, line: int, records: int, fields: dict[str, Any]) -> None:
        """`fields` stand beside a list of `records` records, as in the output of etcdctl or of a scan."""
        self._line = line
        for name in ("more", "cursor"):
            if fields.get(name):
                self._refuse(f'the dump says that more keys follow ("{name}"), because it was taken with a limit')
        count = str(fields.get("count"))  # etcd's gateway writes it as a string
        if "header" in fields and count.isascii() and count.isdigit() and count != str(records):
            self._refuse(f'the dump has {counted(records, "record")}, but its "count" is {count:.20}')

    def end(self, *, is_blank: bool) -> None:
        if is_blank:
            self._refuse("the input is empty")
        self._require_ended()

    def _require_ended(self) -> None:
        if self._records is not None:
            self._refuse(f"the export is cut off after {counted(self._records, 'record')}: it has no {COUNT}")

    def _refuse(self, message: str) -> None:
        if not self._allow_partial:
            hint = "copy the source again; if records were left out or added on purpose, use --allow-partial"
            raise IncompleteInput(max(1, self._line), message, hint)
