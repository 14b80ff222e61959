"""Tests for the arguments of ``instrument``, and for patches that fail."""

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import waypost
from tests.support.processes import run_process
from tests.support.replicas import replicas

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"name": "not\na name"}, waypost.Invalid),
        ({"name": "web", "drain": -1}, waypost.Invalid),
        ({"name": "web", "prot": 80}, TypeError),
        ({"port": 80}, TypeError),
    ],
)
def test_wrong_argument_is_refused(arguments: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        waypost.instrument(**arguments)


def warnings_of(code: str) -> list[str]:
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True)
    return result.stderr.decode().splitlines()


def test_only_a_contradicting_call_warns() -> None:
    (warning,) = warnings_of(
        "from waypost import instrument as i; i(); i('a'); i('a', zone='x'); i('b', zone='y')"
    )

    assert "cannot change zone, name" in warning


def test_failed_patch_warns_once_and_the_import_succeeds() -> None:
    (warning,) = warnings_of(
        "from waypost.integrations._patches import install_on_import as i\n"
        "i('colorsys', 'os'); import colorsys; i('colorsys', 'os')"
    )

    assert "cannot instrument this version of colorsys" in warning


def test_warning_for_an_old_library_has_the_upgrade_command() -> None:
    (warning,) = warnings_of(
        "import aiohttp, waypost; aiohttp.__version__ = '3.13.2'; waypost.instrument()"
    )

    assert 'pip install "aiohttp>=3.14.4"' in warning


POOL_PROGRAM = """
import multiprocessing, sys, urllib.request, waypost
from concurrent.futures import ProcessPoolExecutor

def fetch(levels):
    if not levels:
        return urllib.request.urlopen("http://orders.waypost/").status
    with ProcessPoolExecutor(1) as pool:
        return pool.submit(fetch, levels - 1).result()

if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[1])
    waypost.instrument(registry=sys.argv[2])
    print(fetch(levels=2))
"""


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
async def test_call_without_a_name_reaches_nested_process_pools(
    method: str, tmp_path: Path
) -> None:
    (program := tmp_path / "program.py").write_text(POOL_PROGRAM)
    async with replicas(count=1) as orders:
        registry = f"static:orders=127.0.0.1:{orders.ports[0]}"
        result = await asyncio.to_thread(run_process, [sys.executable, program, method, registry])

    assert result.out == "200\n", result
