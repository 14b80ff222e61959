"""Pytest plugin for the tests that are marked ``virtual_time``."""

import asyncio
import math
import os
import shlex
import sys
from collections.abc import Generator
from typing import Any, Final

import pytest

from tests.support.async_runner import TIMEOUT_KEY

_WORLD: Final = pytest.StashKey[Any]()
_TIMELINE_LINES: Final = 300
"""A failure shows this many of the last lines, which usually cover several minutes."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seed", type=int, default=1, help="the seed of the tests on virtual time")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "virtual_time: runs an async test in tests/virtual")


def pytest_collection_finish() -> None:
    # Real nodes must agree with each other although their hash seeds differ.
    os.environ.pop("PYTHONHASHSEED", None)


def new_virtual_loop(item: pytest.Item) -> asyncio.AbstractEventLoop:
    """Create a world for a test, and return its main loop."""
    from tests.virtual.world import VirtualWorld  # It imports the server, which some tests lack.

    item.stash[_WORLD] = VirtualWorld(
        item.config.option.seed, item.stash.get(TIMEOUT_KEY, math.inf)
    )
    return item.stash[_WORLD].main


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Fail on an error in another process. A test that expects one must clear the list."""
    yield
    if (world := item.stash.get(_WORLD, None)) and world.errors:
        pytest.fail("\n".join(world.errors), pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    """Add the timeline to a failure, and the command that repeats it."""
    report = yield
    if world := item.stash.get(_WORLD, None):
        if report.failed:
            command = (
                f"PYTHONHASHSEED=0 {shlex.quote(sys.executable)} -m pytest --seed {world.seed} "
                f"{shlex.quote(item.nodeid)}"
            )
            lines = *world.timeline[-_TIMELINE_LINES:], f"To repeat this run: {command}"
            report.sections.append((f"Timeline {report.when}", "\n".join(lines)))
        if report.when == "teardown":
            del item.stash[_WORLD]
    return report
