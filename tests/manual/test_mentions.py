"""Every command, option, route, metric, make target and file that the manual names exists."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from prometheus_client import CollectorRegistry

from docs.manual.assemble import ROOT
from docs.manual.commands import commands
from kvstore.base.limits import Limits
from kvstore.cli.main import kvctl, kvstore
from kvstore.cli.server.settings import resolve
from kvstore.recipes.consumer_metrics import ConsumerMetrics
from kvstore.server.api.openapi import openapi_document
from tests.deploy.files import sample_names
from tests.manual.pages import PAGES

PROGRAMS: dict[str, click.Group] = {"kvctl": kvctl, "kvstore": kvstore}
# Of other programs.
THIRD_PARTY_OPTIONS = {
    "--profile",
    "--path-as-is",
    "--keys-only",
    "--initial-advertise-peer-urls",
    "--delete-emptydir-data",
    "--no-hooks",
    "--force-conflicts",
}


def spans(page: str) -> Iterator[str]:
    """Yield each line of a code block and each inline code span."""
    text = PAGES[page]
    for block in re.findall(r"^```\w*\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        yield from re.sub(r"\\\n\s*", "", block).splitlines()
    prose = re.sub(r"^```.*?^```$", "", text, flags=re.MULTILINE | re.DOTALL)
    yield from (" ".join(span.split()) for span in re.findall(r"`([^`]+)`", prose))


def typed(span: str) -> Iterator[list[str]]:
    """Yield the words of each kvctl or kvstore command in a span. Text after two spaces or a # is a comment."""
    for part in re.split(r"\s*(?:\||&&|;|\$\(|\)|(?<=\S)\s{2,}| # | > | < )\s*", span.strip()):
        try:
            words = shlex.split(part.removeprefix("$ "))
        except ValueError:
            continue
        if words and words[0] in PROGRAMS:
            yield words


def options_of(command: click.Command) -> dict[str, click.Option]:
    options = [one for one in command.params if isinstance(one, click.Option)]
    found = {name: one for one in options for name in (*one.opts, *one.secondary_opts)}
    return found | {name: click.Option([name], is_flag=True) for name in ("-h", "--help", "--version")}


def unknown_in(words: list[str]) -> str:
    """Describe the first unknown subcommand or option, or return "" if there is none."""
    command: click.Command = PROGRAMS[words[0]]
    known, waiting = options_of(command), iter(words[1:])
    for word in waiting:
        if word == "--":  # another program's arguments follow
            break
        if re.match(r"--?[a-z]", word):
            name, equals, _ = word.partition("=")
            if name not in known:
                return f"option {name} of {command.name}"
            if not equals and not known[name].is_flag:
                next(waiting, None)
        elif isinstance(command, click.Group):
            context = click.Context(command)
            found = command.get_command(context, word)
            if found is None and command.name == "backup":
                found = command.get_command(context, "take")  # `backup PATH`
            if found is None:
                return "" if not re.fullmatch(r"[a-z-]+", word) else f"command {word} of {command.name}"
            command = found
            known |= options_of(command)
    return ""


@pytest.mark.parametrize("page", PAGES)
def test_commands_and_their_options(page: str) -> None:
    found = [(words, unknown_in(words)) for span in spans(page) for words in typed(span)]
    assert [(words, lacking) for words, lacking in found if lacking] == []


def test_unknown_commands_and_options_are_detected() -> None:
    assert [unknown_in(words) for words in typed("kvctl get k && kvctl shards cut 2 | kvctl import --fast -")] == [
        "", "command cut of shards", "option --fast of import",
    ]  # fmt: skip
    assert unknown_in(["kvctl", "-o", "json", "backup", "verify", "/x", "--endpoints", "a:1"]) == ""
    assert sum(1 for page in PAGES for span in spans(page) for _ in typed(span)) > 120


def every_option() -> set[str]:
    """Collect the options of kvctl, kvstore, jepsen, the benchmarks and the test suite."""
    roots = [(root, click.Context(root)) for root in PROGRAMS.values()]
    found = {name for root, context in roots for one, _ in commands(root, context) for name in options_of(one)}
    for folder in ("jepsen", "benchmarks", "tests"):
        for source in (ROOT / folder).rglob("*.py"):
            found |= set(re.findall(r"(?:add_argument|addoption|option)\(\s*\"(--[a-z-]+)\"", source.read_text()))
    return found


def test_options_that_are_named_alone() -> None:
    known = every_option() | THIRD_PARTY_OPTIONS
    for page in PAGES:
        named = {span.split()[0].partition("=")[0] for span in spans(page) if re.match(r"--[a-z]", span)}
        assert named <= known, page


def test_http_operations() -> None:
    """`...` in a path is a wildcard."""
    paths = openapi_document(Limits())["paths"]
    known = [
        (method.upper(), re.sub(r"\\{\w+\\}", "[^/]+", re.escape(path)))
        for path, item in paths.items()
        for method in item
    ]
    for page in PAGES:
        for method, path in re.findall(r"\b(GET|PUT|POST|DELETE|PATCH|HEAD) (/[\w/{}.-]*)", PAGES[page]):
            asked = path.replace("...", "x/y")
            asked = asked.rstrip(".") if asked != "/" else asked
            assert any(method == one and re.fullmatch(pattern, asked) for one, pattern in known), (
                f"{page}: {method} {path}"
            )


def test_metrics() -> None:
    parts = re.compile(r"_(bucket|count|sum)$")
    known = {parts.sub("", name) for name in sample_names()} | {"kvstore_cluster"}  # the fixture
    ConsumerMetrics(registry := CollectorRegistry(), "default", "queue")  # the application serves these
    known |= {parts.sub("", sample.name) for family in registry.collect() for sample in family.samples}
    for page in PAGES:
        named = {parts.sub("", name) for name in re.findall(r"`(kvstore_[a-z_]+)", PAGES[page])}
        assert named <= known, page


def test_make_targets() -> None:
    makefile = (ROOT / "Makefile").read_text()
    for page in PAGES:
        for target in re.findall(r"(?:^|`)make ([a-z-]+)", PAGES[page], re.MULTILINE):
            assert re.search(rf"^{target}:", makefile, re.MULTILINE), f"{page}: {target}"


def test_files() -> None:
    """A module may be named without its .py suffix."""
    folders = "raft|kvstore|tests|deploy|docs|jepsen|benchmarks|manual"
    for page in PAGES:
        for name in re.findall(rf"`((?:{folders})/[\w./]+)`", PAGES[page]):
            assert (ROOT / name).exists() or (ROOT / f"{name}.py").exists(), f"{page}: {name}"


def test_configurations(tmp_path: Path) -> None:
    """Every TOML sample is a valid node configuration."""
    secret, file = tmp_path / "secret", tmp_path / "node.toml"
    secret.write_text("sixteen-bytes-and-more\n")
    blocks = [found for page in PAGES for found in re.findall(r"^```toml\n(.*?)^```$", PAGES[page], re.M | re.S)]
    assert len(blocks) >= 2
    for block in blocks:
        file.write_text(block)
        flags = {"data": str(tmp_path), "root-token-file": str(secret)}
        found = resolve(flags=flags, variables={}, config_file=file).config
        assert found.name in found.initial_cluster
