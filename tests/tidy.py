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
    "handler",
    "misc",
}
FUNCTION_LINES_MAX = 70
PUBLIC_TWICE = {"Check", "Watch", "Transport", "AsyncTransport"}
"""Users import ``Check`` and ``Watch`` of the client, and the others go over the wire.
The adapters for other people's libraries use those libraries' names."""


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


def names_that_stand_twice() -> Iterator[str]:
    """A name of a module or a class stands once in the package.

    Doors are alike, so in ``doors/`` a name may stand once in each door if it has the same role
    there: such modules begin their docstrings with the same words before a colon, and such classes
    have the same first line.
    """
    outside: dict[str, list[str]] = {}
    in_doors: dict[str, dict[str, str]] = {}
    for path in sorted(SOURCE.rglob("*.py")):
        if path.stem in ("__init__", "__main__"):
            continue
        place, module = path.relative_to(SOURCE).as_posix(), ast.parse(path.read_text())
        roles = {path.stem: (ast.get_docstring(module) or "").partition(":")[0]}
        for node in module.body:
            if isinstance(node, ast.ClassDef):
                roles[node.name] = (ast.get_docstring(node) or "").partition("\n")[0]
        for name, role in roles.items():
            if place.startswith("doors/"):
                in_doors.setdefault(name, {})[place] = role
            else:
                outside.setdefault(name, []).append(place)
    for name, places in outside.items():
        if len(places) > 1 and name not in PUBLIC_TWICE:
            yield f"{name} stands in {' and '.join(places)}: give each a name of its own"
    for name, told in in_doors.items():
        if len({Path(place).parent for place in told}) < len(told):
            yield f"{name} stands twice in one door: {' and '.join(told)}"
        elif len(set(told.values())) > 1:
            yield f"{name} says by its docstring that it is not the same in {' and '.join(told)}"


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
    for fault in names_that_stand_twice():
        print(fault)
        found += 1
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
