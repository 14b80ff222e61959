"""Pytest plugin that decides which command runs each test.

Every test is in the gate, ``.ci/run``, unless a marker says why it is not:

- ``@pytest.mark.outside_gate("The reason.")`` leaves it to ``.ci/full``.
- ``@pytest.mark.prove`` leaves a long search for rare bugs to ``make prove``.

The plugin divides the gate between two markers. ``make test`` selects ``quick``, which are the unit
tests without the marker ``slow``, and ``QUICK_TESTS``. The rest of ``.ci/run`` selects ``gate``.
"""

import ast
import functools
import re
from collections.abc import Container, Generator, Iterable
from pathlib import Path
from typing import Any, Final

import pytest

_ROOT: Final = Path(__file__).parent.as_posix()

QUICK_TESTS: Final[dict[str, tuple[str, ...]]] = {
    "system/processes/test_cluster.py": ("test_acknowledged_writes_survive_leader_failure",),
    "system/integrations/test_call_settings.py": ("test_running_program_follows_each_policy",),
    "system/cli/test_wrapper.py": ("test_listening_program_is_registered_once_it_accepts",),
    "system/cli/test_proxy.py": ("test_proxy_serves_the_first_and_the_last_call[named]",),
    "system/processes/test_rollback.py": (),
}
"""A test for each promise of the README. It may need only the dependency group ``test``."""


def sample[T](cases: Iterable[T], in_gate: Container[T], reason: str) -> list[object]:
    """Return the parameters of a test, of which only ``in_gate`` are in the gate."""
    outside = pytest.mark.outside_gate(reason)
    return [case if case in in_gate else pytest.param(case, marks=outside) for case in cases]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="Fail a test that is skipped.")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "outside_gate(reason): does not run in .ci/run")
    config.addinivalue_line("markers", "quick: runs in 'make test'; see tests/gate.py")
    config.addinivalue_line("markers", "gate: runs in the rest of .ci/run; see tests/gate.py")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep ``-m quick`` from importing other modules, whose libraries may not be installed."""
    if config.option.markexpr != "quick":
        return None
    files = collection_path.rglob("test_*.py") if collection_path.is_dir() else [collection_path]
    return None if any(map(_may_have_quick_tests, files)) else True


@functools.cache
def _may_have_quick_tests(path: Path) -> bool:
    file = _name_of(path)
    if kind_of(file) == "unit" and path.suffix == ".py":
        return "slow" not in written_markers(path)
    return file in QUICK_TESTS


def written_markers(path: Path, test: str = "") -> set[str]:
    """Return the markers of a module and of one of its tests, without importing the module."""
    source = path.read_text("utf-8")
    if not test and "pytestmark" not in source:
        return set()

    expressions: list[ast.expr] = []
    for statement in ast.parse(source).body:
        match statement:
            case ast.Assign([ast.Name("pytestmark")], value):
                expressions += value.elts if isinstance(value, ast.List) else [value]
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) if name == test:
                expressions += statement.decorator_list

    callees = (ast.unparse(expression).partition("(")[0] for expression in expressions)
    return {callee.removeprefix("pytest.mark.") for callee in callees}


def _name_of(path: Path) -> str:
    return path.as_posix().removeprefix(f"{_ROOT}/")


def kind_of(file: str) -> str:
    """Return "unit", "system" or "interop". Each folder in ``compat/`` has these kinds too."""
    return re.sub(r"^compat/\w+/", "", file).partition("/")[0]


@pytest.hookimpl(tryfirst=True)  # The option -m must see the markers.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if outside := item.get_closest_marker("outside_gate"):
            if not any(outside.args):
                raise pytest.UsageError(f"{item.nodeid} leaves the gate. Give its marker a reason.")
        elif not item.get_closest_marker("prove"):
            item.add_marker("quick" if _is_quick(item) else "gate")


def _is_quick(item: pytest.Item) -> bool:
    if not _may_have_quick_tests(item.path) or item.get_closest_marker("slow"):
        return False
    names = QUICK_TESTS.get(_name_of(item.path))
    return not names or item.name in names or item.name.partition("[")[0] in names


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, Any, Any]:
    report = yield
    is_promise = item.get_closest_marker("quick") and _name_of(item.path) in QUICK_TESTS
    is_checked = item.config.option.no_skips and not _lacks_systemd(call)
    if report.skipped and (is_promise or is_checked):
        report.outcome, report.longrepr = "failed", f"The gate must run this: {report.longrepr}"
    return report


def _lacks_systemd(call: pytest.CallInfo[None]) -> bool:
    """Return whether the test was skipped because its machines cannot boot here.

    The gate allows only that skip, because many containers have no writable cgroup2.
    """
    if call.excinfo is None or not call.excinfo.errisinstance(pytest.skip.Exception):
        return False
    return any(str(entry.path).endswith("systemd_machines.py") for entry in call.excinfo.traceback)
