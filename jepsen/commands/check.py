"""`python -m jepsen check FILE`: checks a recorded history."""

from dataclasses import dataclass
from pathlib import Path

import click
import msgspec

from jepsen.checker import counterexample, formats, linearizability, list_append, report, set_check
from jepsen.checker.counterexample import Counterexample
from jepsen.checker.history import History, HistoryError
from jepsen.checker.linearizability import Verdict
from jepsen.checker.model import ModelError
from jepsen.checker.models import ALIASES, MODELS, guess, model_named
from jepsen.checker.narration import counterexample_lines, verdict_lines
from jepsen.commands.options import EXIT_CODES

NAMES = (*MODELS, list_append.NAME, *ALIASES)
EXIT_WRONG = 2


@click.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--format", "format_name", type=click.Choice(formats.FORMATS), help="File format.  [default: detected]")
@click.option("--model", "model_name", type=click.Choice(NAMES), help="Model.  [default: from the header, or detected]")
@click.option("--html", type=click.Path(dir_okay=False, path_type=Path), help="Write an HTML report to this file.")
@click.option(
    "--time-limit",
    type=click.FloatRange(min=0),
    default=linearizability.SECONDS_MAX,
    show_default=True,
    metavar="SECONDS",
    help="Time limit for the search. If it is exceeded, the verdict is unknown.",
)
@click.option(
    "--memory-limit",
    type=click.IntRange(min=1),
    default=linearizability.MEMORY_BYTES_MAX >> 20,
    show_default=True,
    metavar="MIB",
    help="Memory limit for the search. If it is exceeded, the verdict is unknown.",
)
@click.pass_context
def check(
    context: click.Context,
    file: Path,
    format_name: str | None,
    model_name: str | None,
    html: Path | None,
    time_limit: float,
    memory_limit: int,
) -> None:
    """Check whether the history in FILE is linearizable.

    The last line of the output is JSON: {"valid": true|false|"unknown", "ops": N, "seconds": S}.
    Exit code: 0 valid, 1 invalid, 2 unknown or unreadable file.
    """
    try:
        history = formats.read(file, format_name)
        name = _model_name(history, model_name)
        if name == list_append.NAME:
            found = _check_lists(history, html is not None)
        else:
            found = _check_order(history, name, html is not None, time_limit, memory_limit << 20)
    except (HistoryError, ModelError, ValueError, OSError) as error:
        click.echo(f"{file}: {error}", err=True)
        context.exit(EXIT_WRONG)
    for line in found.lines:
        click.echo(line)
    if html is not None:
        report.write(html, history, found.verdict, found.examples, title=file.name)
        click.echo(f"report: {html}")
    click.echo(msgspec.json.encode(found.verdict.summary()))
    context.exit(EXIT_CODES[found.verdict.valid])


@dataclass(slots=True)
class _Found:
    verdict: Verdict
    examples: list[Counterexample]
    lines: list[str]


def _model_name(history: History, name: str | None) -> str:
    named = name or history.meta.get("model")
    if named is None:
        return list_append.NAME if list_append.is_of(history) else guess(history)
    if named not in NAMES:
        raise ValueError(f"unknown model {named!r}; choose from {', '.join(NAMES)}")
    return str(named)


def _check_order(history: History, name: str, every_part: bool, seconds_max: float, memory_bytes_max: int) -> _Found:
    model = model_named(name, history.meta.get("initial"))
    verdict = linearizability.check(
        history, model, seconds_max=seconds_max, memory_bytes_max=memory_bytes_max, every_part=every_part
    )
    lines = list(verdict_lines(history, verdict))
    if model.name == "set" and history.functions() <= {"add", "read"}:
        counts = set_check.count(history)
        lines += counts.lines()
        if not counts.valid:
            verdict.valid = False  # a lost or stale element is a violation even if the search timed out
    examples = counterexample.explain_all(model, verdict.illegal if every_part else verdict.illegal[:1])
    if examples:
        lines += counterexample_lines(model, examples[0])
    return _Found(verdict, examples, lines)


def _check_lists(history: History, with_page: bool) -> _Found:
    verdict = list_append.check(history)
    whole, examples = list_append.shown(history, verdict)
    return _Found(whole, examples if with_page else [], list(verdict.lines()))
