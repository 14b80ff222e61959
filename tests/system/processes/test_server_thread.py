"""Tests for a program that exits while its registry is running on a background thread."""

import sys

import pytest

from tests.support.processes import run_process

PROGRAM = """
import contextlib, sys
from waypost import ServiceRegistry, testing

registry = contextlib.ExitStack().enter_context({registry})
ServiceRegistry(registry.address).register("orders", "http://127.0.0.1:1")
print("uvloop" in sys.modules)
"""


@pytest.mark.parametrize("registry", ["testing.registry()", "ServiceRegistry(embedded=True)"])
def test_registry_that_is_left_open_does_not_use_uvloop(registry: str) -> None:
    """A running loop can crash the exit with CPython 3.11.2 and uvloop 0.24.0 (gh-124619)."""
    result = run_process([sys.executable, "-c", PROGRAM.format(registry=registry)])

    assert (result.code, result.out) == (0, "False\n"), result.err
