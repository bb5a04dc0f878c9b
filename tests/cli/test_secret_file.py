"""Secret and configuration files as editors save them, and compatibility with how 0.2 reads secrets."""

from __future__ import annotations

import random
from codecs import BOM_UTF8
from pathlib import Path

import pytest

from kvstore.base.errors import StartRefused
from kvstore.cli.server.secret_file import read_secrets, with_bom_variants
from kvstore.cli.server.settings import read_file

SECRET = b"//ab0123456789abcdef"
COMMENT = b"# rotated every spring"


def test_every_file_that_0_2_reads_works_in_both_directions(tmp_path: Path) -> None:
    rng = random.Random(2)
    file = tmp_path / "secret"
    checked = 0
    for _ in range(1_000):
        parts = [SECRET, COMMENT, b"#" + SECRET, rng.randbytes(32), SECRET.decode().encode("utf-16")]
        lines = [rng.choice(parts) + rng.choice([b"", b"\n", b"\r\n", b"\r"]) for _ in range(rng.randint(1, 2))]
        file.write_bytes(data := rng.choice([b"", BOM_UTF8]) + b"".join(lines))
        old = [line.strip() for line in data.split(b"\n") if line.strip()]
        if len(old) <= 2 and min(map(len, old)) >= 16:
            new = read_secrets(file)
            assert new[0] in old and old[0] in new, data
            checked += 1
    assert checked > 500


@pytest.mark.parametrize(
    ("data", "warning"),
    [
        (BOM_UTF8 + SECRET, "BOM"),
        (COMMENT + b"\n" + SECRET, "comment"),
        (SECRET + b"\n" + COMMENT, ""),
        (BOM_UTF8 + b"# key\n" + COMMENT + b"\n" + SECRET, ""),
        ((SECRET.decode() + "\r\n").encode("utf-16"), ""),
    ],
)
def test_a_peer_with_a_clean_file_is_compatible(tmp_path: Path, data: bytes, warning: str) -> None:
    (file := tmp_path / "secret").write_bytes(data)
    warnings: list[str] = []
    secrets = read_secrets(file, warnings.append)
    assert SECRET in secrets and secrets[0] in with_bom_variants([SECRET])
    assert (COMMENT in secrets) == (warning == "comment")
    assert [warning in text for text in warnings] == ([True] if warning else [])


def test_configuration_encodings(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    for encoding in ("utf-8-sig", "utf-16", "utf-16-be"):
        for end in ("\r\n", "\r"):
            file.write_bytes(f'name = "n1"{end}data = "é"{end}'.encode(encoding))
            assert read_file(file) == {"name": "n1", "data": "é"}
    for data, message in (
        (b'\ndata = "\xe9"', "line 2"),
        (b"a =\xc2\xa01", "non-breaking"),
        (b"a=" + b"[" * 9_000, "nested"),
        (b" " * 2**21, "larger"),
    ):
        file.write_bytes(data)
        with pytest.raises(StartRefused, match=message):
            read_file(file)
