"""Pytest plugin that enables the APIs in ``_compat/`` only for the tests that declare them.

``@pytest.mark.needs("consul", "xds")`` names the extensions that a test uses. Its nodes then serve
those APIs, both in its own process and as ``waypost serve``. The test is skipped if one of the
folders has been deleted. A test in ``tests/compat/NAME/`` needs ``NAME`` without a marker, and one
in ``tests/compat/across/`` is collected only if every folder exists.
"""

import os
from pathlib import Path
from typing import Final

import pytest

from waypost._base.extensions import apis, extensions

_COMPAT: Final = Path(__file__).parents[1] / "compat"
_ACROSS: Final = {"agent", "consul", "eureka", "nacos", "sync", "xds"}
_BY_SEGMENT: Final = {"v1": "consul", "eureka": "eureka", "nacos": "nacos"}
_VARIABLE: Final = "WAYPOST_SERVE_WITH"


def enabled_apis() -> tuple[str, ...]:
    """Return the APIs that the nodes of the current test serve."""
    return tuple(filter(None, os.environ.get(_VARIABLE, "").split(",")))


def removed_extensions() -> set[str]:
    """Return the extensions whose folders have been deleted from this checkout."""
    return _ACROSS - extensions().keys()


def marks_for(request: str) -> list[pytest.MarkDecorator]:
    """Return the marks of a case that requests a path, as in "/v1/kv/a" or "PUT /v1/kv/a"."""
    name = _BY_SEGMENT.get(request.split("/")[1])
    return [pytest.mark.needs(name)] if name else []


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "needs: the extensions that a test uses")


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    return True if collection_path == _COMPAT / "across" and removed_extensions() else None


@pytest.hookimpl(tryfirst=True)  # The fixtures start the nodes.
def pytest_runtest_setup(item: pytest.Item) -> None:
    names = {name for marker in item.iter_markers("needs") for name in marker.args}
    if item.path.is_relative_to(_COMPAT):
        names |= {item.path.relative_to(_COMPAT).parts[0]} - {"across"}
    if "agent" in names:
        names.add("consul")
    if missing := names - extensions().keys():
        assert missing <= _ACROSS, f"The marker names unknown extensions: {missing}"
        pytest.skip(f"_compat/ lacks {', '.join(sorted(missing))}")
    if "xds" in names and item.get_closest_marker("virtual_time"):
        pytest.fail("xDS needs grpcio. Use real time.")
    os.environ[_VARIABLE] = ",".join(sorted(names & apis().keys()))
