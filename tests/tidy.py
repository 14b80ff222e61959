"""Habits that no linter knows: what a reader may rely on in the package and in ARCHITECTURE.md.

``make check`` runs it.  A fault ends it with 1.
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]
SOURCE = ROOT / "src" / "waypost"
BANNED_NAMES = {
    "utils",
    "util",
    "helpers",
    "helper",
    "common",
    "base",
    "manager",
    "misc",
}
FUNCTION_LINES_MAX = 70


def faults(path: Path) -> Iterator[str]:
    """What is wrong with one module, each as a sentence."""
    module = ast.parse(path.read_text())
    docstring = ast.get_docstring(module)
    if not docstring:
        yield "it has no docstring that says what it is"
    elif not docstring.splitlines()[0].endswith((".", ":", "?")):
        yield "the first line of its docstring is no sentence"
    if path.stem in BANNED_NAMES:
        yield "its name hides what is in it"
    for node in ast.walk(module):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = _lines_without_docstring(node)
            if lines > FUNCTION_LINES_MAX:
                yield f"{node.name} has {lines} lines, at most {FUNCTION_LINES_MAX}"


def _lines_without_docstring(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    lines = (function.end_lineno or 0) - function.lineno + 1
    if ast.get_docstring(function) is not None:
        docstring = function.body[0]
        lines -= (docstring.end_lineno or 0) - docstring.lineno + 1
    return lines


def lost_paths() -> Iterator[str]:
    """Files and folders that ARCHITECTURE.md names and nobody finds."""
    for path in re.findall(
        r"`([a-z_]+[a-z_/]*(?:/|\.py|\.md))`", (ROOT / "ARCHITECTURE.md").read_text()
    ):
        if not (SOURCE / path).exists() and not (ROOT / path).exists():
            yield path


def main() -> int:
    """Print what is wrong."""
    found = 0
    for path in lost_paths():
        print(f"ARCHITECTURE.md: there is no {path}")
        found += 1
    for path in sorted(SOURCE.rglob("*.py")):
        name = path.relative_to(SOURCE).as_posix()
        for fault in faults(path):
            print(f"{name}: {fault}")
            found += 1
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
