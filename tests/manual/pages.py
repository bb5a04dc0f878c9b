"""The pages of the manual, and their code blocks."""

import re
import textwrap

from docs.manual.assemble import ROOT, sources


def read(path):
    """The text of a page. Code blocks inside lists lose their indentation, so that they look like any other."""
    return re.sub(
        r"^( +)```.*?^\1```$", lambda block: textwrap.dedent(block[0]), (ROOT / path).read_text(), flags=re.M | re.S
    )


# By their paths under docs/, or else in the repository. The two exceptions name things that do not exist.
PAGES = {
    path.removeprefix("docs/"): read(path)
    for path in ("README.md", *sources())
    if path not in ("CHANGELOG.md", "CONTRIBUTING.md")
}
BLOCK = re.compile(r"(?:Save this as `([\w.]+)`:\n\n)?^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
ROOT_TOKEN = "r" * 32
