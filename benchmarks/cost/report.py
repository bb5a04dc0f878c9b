"""The text that compares counts with their figures.

Invariant: each row that does not pass gets the functions that changed most in its direction, and what to do next.
"""

from collections.abc import Mapping

from benchmarks.cost.budget import LISTED_SHARE_MIN, TOLERANCE, Counts, Figure, Figures, Verdict, judge, total

FUNCTIONS_SHOWN = 10
UNLISTED = "(small functions)"
_ADVICE = {
    Verdict.ROSE: "Remove the cost, or accept it with --update --reason TEXT and commit the figures.",
    Verdict.FELL: "Store the gain with --update and commit the figures, or later regressions would hide in it.",
    Verdict.NEW: "Add it with --update --reason TEXT and commit the figures.",
    Verdict.EMPTY: "The meter does not see this work: repair benchmarks/cost.",
}


def changes(figure: Figure, counts: Counts) -> dict[str, float]:
    """The change of each function. One that was too small to be listed, and is no longer, counts from zero."""
    names = [name for name, count in counts.items() if count >= LISTED_SHARE_MIN * figure.bytecodes]
    named = {name: counts.get(name, 0.0) for name in (*figure.functions, *names)}
    result = {name: count - figure.functions.get(name, 0.0) for name, count in named.items()}
    return result | {UNLISTED: total(counts) - total(named) - figure.unlisted}


def render(figures: Figures, measured: Mapping[str, Counts]) -> str:
    table = [f"{'bytecodes per operation':28}{'figure':>12}{'count':>12}{'change':>9}  (limit: {TOLERANCE:.0%})"]
    details: list[str] = []
    for row, counts in measured.items():
        figure = figures.rows.get(row)
        verdict = judge(figure, counts)
        stored = f"{figure.bytecodes:,.1f}" if figure else "-"
        change = f"{total(counts) / figure.bytecodes - 1:+.2%}" if figure else "-"
        table.append(f"{row:28}{stored:>12}{total(counts):12,.1f}{change:>9}  {verdict}")
        if verdict is not Verdict.OK:
            details += ["", f"{row}: {verdict}. {_ADVICE[verdict]}"]
        if figure and verdict in (Verdict.ROSE, Verdict.FELL):
            details += _functions(figure, counts, sign=1 if verdict is Verdict.ROSE else -1)
    return "\n".join(table + details)


def _functions(figure: Figure, counts: Counts, sign: int) -> list[str]:
    largest = sorted(changes(figure, counts).items(), key=lambda item: -sign * item[1])[:FUNCTIONS_SHOWN]
    return [
        f"  {change:+10,.1f} {change / figure.bytecodes:+7.2%}  {name}"
        for name, change in largest
        if sign * change >= LISTED_SHARE_MIN / 2 * figure.bytecodes
    ]
