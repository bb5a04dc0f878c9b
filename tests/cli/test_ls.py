"""The output and exit codes of `kvctl ls`, against a real cluster."""

import shlex

from tests.cli.conftest import Kvctl


def test_ls_shows_one_level(ctl: Kvctl) -> None:
    assert (ctl("ls").stdout, ctl.json("ls")) == ("", {"items": [], "folders": [], "more": False})
    for key in ("top", "users/", "users/ada/mail", "users/ada/name", "users/bob::1"):
        ctl("put", key, "v")
    assert ctl("ls").stdout == "top\nusers/\n"
    assert ctl("ls", "users/").stdout == "users/\nusers/ada/\nusers/bob::1\n"
    assert ctl("ls", "users/b", "--delimiter", "::").stdout == "users/bob::\n"
    assert ctl("ls", "--reverse").stdout == "users/\ntop\n"
    found = ctl.json("ls", "users/", "--limit", "2")
    assert [item["key"] for item in found["items"]] == ["users/"]
    assert (found["folders"], found["more"]) == ([{"key": "users/ada/"}], True)


def test_ls_escapes_names_and_continues_as_it_says(ctl: Kvctl) -> None:
    for key in ("\x1b[2J\n/x", "a b/1", "a b/2", "@base64:/y8x"):
        ctl("put", key, "v")
    lines, result = [], ctl("ls", "--limit", "1")
    while result.stderr:
        lines.append(result.stdout)
        result = ctl("ls", "--limit", "1", *shlex.split(result.stderr.partition("continue with ")[2]))
    assert [*lines, result.stdout] == ["\\x1b[2J\\n/\n", "a b/\n", "\\xff/\n"]
    assert ctl.json("ls")["folders"][-1] == {"key_base64": "/y8="}


def test_ls_refuses_bad_arguments(ctl: Kvctl) -> None:
    assert "must not be empty" in ctl.error("ls", "--delimiter", "", exit_code=1)
    assert "must begin with the prefix" in ctl.error("ls", "a/", "--after", "b", exit_code=1)
