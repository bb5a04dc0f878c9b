"""Reads the input of an import without a cluster, and takes the marks out of an export."""

import io
import json

from kvstore.cli.transfer.import_formats import ImportOptions
from kvstore.cli.transfer.import_reader import Reader


def read(data, *, skip_bad=False, from_line=1, **options):
    reader = Reader(io.BytesIO(data), "f", from_line, skip_bad, ImportOptions(**options))
    return [pair for chunk in reader.chunks() for pair in chunk.pairs]


def lines(records, indent=None):
    return "".join(json.dumps(record, ensure_ascii=False, indent=indent) + "\n" for record in records)


def unmarked(export):
    """The lines of a whole export that has keys, without the two fields that mark its ends."""
    first, *_ = rows = export.splitlines(keepends=True)
    assert b',"export_start":true' in first
    rows[0] = first.replace(b',"export_start":true', b"")
    count = b',"export_count":%d}\n' % len(rows)
    assert rows[-1].endswith(count)
    return b"".join(rows).removesuffix(count) + b"}\n"
