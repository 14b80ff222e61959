"""Check the conventions that ruff does not cover. ``make check`` runs this module."""

import ast
import re
import sys
from collections.abc import Iterator, Set
from importlib.util import resolve_name
from pathlib import Path

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "src" / "waypost"
MAPS = [
    "ARCHITECTURE.md",
    *(f"design/{name}.md" for name in ("recipes", "node", "programs", "deploy")),
]
VAGUE_MODULE_NAMES = {"utils", "util", "helpers", "helper", "common", "base", "manager", "misc"}
TEST_NAME_LENGTH_MAX = 80
"""A test that needs a longer name checks several behaviors, or belongs in a module of its own."""
VAGUE_TEST_NAME = re.compile(r"test_(a|an|the|it|its|what|who|whoever|nobody)_")
DOTTED_TEST_MODULE = re.compile(r"\btests(?:\.\w+)*?\.test_\w+")
RUNS_IN_RELEASES = "tests.system.upgrades.catalog_logs"
"""This script imports a test module of an earlier release, which can no longer change."""
POSSESSIVE_GROUP = re.compile(r"(?<![\\(])\)[*+?]\+")
CLIENT_CALLS = {
    "getLogger": (
        (
            r"_base/os/(?!safe_logging|stderr_log)|_base/net/|_client/(?!balance|probes)"
            r"|integrations/|simple"
        ),
        "SafeLogger",
    ),
    "create_task|ensure_future": (
        (
            r"_base/os/(?!tasks|client_thread)|_base/net/|"
            r"_client/(?!consumer/consumer_core|calls|lifecycle|probes)"
            r"|integrations/(_servers/|.*_server_patch)|simple"
        ),
        "start_task",
    ),
}
"""Calls that can harm the application, the paths that must not make them, and their replacement."""


def client_problems(module: ast.Module, path: str) -> Iterator[str]:
    """Yield a module's uses of ``CLIENT_CALLS``."""
    for names, (paths, replacement) in CLIENT_CALLS.items():
        for node in ast.walk(module) if re.match(paths, path) else ():
            if isinstance(node, ast.Attribute) and re.fullmatch(names, node.attr):
                yield f"Line {node.lineno} uses {node.attr}. Use {replacement}."


def variable_problems(module: ast.Module, path: str) -> Iterator[str]:
    """Yield the places where ``_apps.file`` reads the variables of its own process."""
    if not path.startswith("_apps/file/"):
        return

    for node in ast.walk(module):
        if isinstance(node, ast.Attribute) and node.attr in ("environ", "getenv"):
            yield f"Line {node.lineno} uses {node.attr}. Take the variables as an argument."


def pattern_problems(module: ast.Module) -> Iterator[str]:
    """Yield the possessive groups, which Debian 12's Python matches wrongly (CPython gh-106052)."""
    for node in ast.walk(module):
        if isinstance(node, ast.Constant) and POSSESSIVE_GROUP.search(str(node.value)):
            yield f"Line {node.lineno} repeats a group possessively. Remove the last +."


def module_problems(module: ast.Module, name: str) -> Iterator[str]:
    """Yield the problems with a module's docstring, name and comparisons."""
    docstring = ast.get_docstring(module)
    if not docstring or not docstring.splitlines()[0].endswith((".", ":", "?")):
        yield "The module has no summary. Start its docstring with a one-line sentence."
    if name in VAGUE_MODULE_NAMES:
        yield "The module name is vague. Name the module after its contents."
    for node in ast.walk(module):
        if isinstance(node, ast.Compare | ast.Attribute) and _matches_why(node):
            yield f"Line {node.lineno} depends on the wording of 'why'. Use a field, like 'cause'."


def _matches_why(node: ast.Compare | ast.Attribute) -> bool:
    if isinstance(node, ast.Attribute):
        return node.attr == "startswith" and ast.unparse(node.value).endswith("why")
    code = ast.unparse(node)
    is_text = re.search(r"'\w|\b[A-Z_]{3,}\b", code) and "len(" not in code
    return bool(is_text and re.search(r"\bwhy\b(?!')", code))


def assignment_problems(module: ast.Module) -> Iterator[str]:
    """Yield the statements such as ``a, b = x, y``, unless they only swap their targets."""
    for node in ast.walk(module):
        if not (isinstance(node, ast.Assign) and isinstance(node.value, ast.Tuple | ast.List)):
            continue

        values = sorted(map(ast.unparse, node.value.elts))
        for target in node.targets:
            if not isinstance(target, ast.Tuple | ast.List):
                continue

            is_swap = sorted(map(ast.unparse, target.elts)) == values
            if not is_swap:
                yield f"Line {node.lineno} assigns several values. Write one statement for each."


def names_of_tests(module: ast.Module) -> list[str]:
    """Return the names of a module's test functions."""
    return [
        node.name
        for node in ast.walk(module)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name[:5] == "test_"
    ]


def name_problems(name: str) -> Iterator[str]:
    """Yield the problems with a test's name."""
    if VAGUE_TEST_NAME.match(name):
        yield f"{name} starts with an article or a pronoun. Start with the subject."
    if len(name) > TEST_NAME_LENGTH_MAX:
        yield f"{name} has over {TEST_NAME_LENGTH_MAX} characters. State one behavior briefly."


def import_problems(module: ast.Module, name: str, test_modules: Set[str]) -> Iterator[str]:
    """Yield the places where the module with a dotted name imports one of the test modules.

    Strings count too, because they may be programs or arguments of ``import_module``.
    """
    package = name.rpartition(".")[0]
    for node in ast.walk(module):
        match node:
            case ast.Import():
                imported = {alias.name for alias in node.names}
            case ast.ImportFrom():
                source = resolve_name("." * node.level + (node.module or ""), package)
                imported = {source, *(f"{source}.{alias.name}" for alias in node.names)}
            case ast.Constant(value=str(text)):
                imported = set(DOTTED_TEST_MODULE.findall(text))
            case _:
                continue

        for other in sorted((imported - {name}) & test_modules):
            yield f"Line {node.lineno} imports {other}. Move the shared code to a helper module."


def dotted_name(path: Path) -> str:
    """Return the name under which a file in the repository is imported."""
    return ".".join(path.relative_to(ROOT).with_suffix("").parts)


def missing_paths() -> Iterator[str]:
    """Yield the files and directories that the pages in ``MAPS`` name but that do not exist."""
    text = "".join((ROOT / page).read_text(encoding="utf-8") for page in MAPS)
    bases = ROOT, PACKAGE, PACKAGE / "_server", PACKAGE / "_apps/deploy"
    for path in re.findall(r"`([a-z_][a-z_/-]*(?:/|\.(?:pyi?|md|txt|c|h)))`", text):
        if not any((base / path).exists() for base in bases):
            yield path


def main() -> int:
    """Print every problem, and return 1 if there are any."""
    problems = [
        f"{path} does not exist. Correct it in ARCHITECTURE.md or design/."
        for path in missing_paths()
    ]
    for path in sorted(PACKAGE.rglob("*.py")):
        module = ast.parse(path.read_bytes())
        where = path.relative_to(ROOT)
        problems += (f"{where}: {problem}" for problem in module_problems(module, path.stem))
        problems += (f"{where}: {problem}" for problem in assignment_problems(module))
        problems += (f"{where}: {problem}" for problem in pattern_problems(module))
        inner = path.relative_to(PACKAGE).as_posix()
        problems += (f"{where}: {problem}" for problem in client_problems(module, inner))
        problems += (f"{where}: {problem}" for problem in variable_problems(module, inner))

    test_modules = set(map(dotted_name, (ROOT / "tests").rglob("test_*.py")))
    for path in sorted({*(ROOT / "tests").rglob("*.py"), *(ROOT / "simulator").rglob("*.py")}):
        module = ast.parse(path.read_bytes())
        where = path.relative_to(ROOT)
        for name in names_of_tests(module):
            problems += (f"{where}: {problem}" for problem in name_problems(name))
        if (importer := dotted_name(path)) != RUNS_IN_RELEASES:
            imports = import_problems(module, importer, test_modules)
            problems += (f"{where}: {problem}" for problem in imports)

    for problem in problems:
        print(problem)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
