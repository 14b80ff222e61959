"""The pytest plugin provides its fixtures on request, and has no effect otherwise."""

import os
import sys
from pathlib import Path

from tests.support.processes import run_process


def run_pytest(directory: Path, test: str, *arguments: str) -> str:
    (directory / "test_it.py").write_text(test)
    result = run_process(
        [
            *(sys.executable, "-W", "error", "-m", "pytest", "-q", "-p", "no:cacheprovider"),
            *("-p", "no:schemathesis", *arguments),
        ],
        cwd=directory,
        env={**os.environ, "PYTEST_ADDOPTS": ""},
    )
    assert result.code == 0, result
    return result.out


def test_unused_plugin_imports_no_registry_code(tmp_path: Path) -> None:
    output = run_pytest(
        tmp_path,
        """
import sys

def test_it():
    loaded = {name for name in sys.modules if name.split(".")[0] == "waypost"}
    loaded -= {"waypost", "waypost._installation"}
    assert loaded == {"waypost.testing", "waypost.testing.plugin"}
    assert not {"uvloop", "msgspec", "httptools"} & set(sys.modules)
""",
    )

    assert "1 passed" in output
    assert "warning" not in output


def test_each_test_gets_a_new_registry_in_its_environment(tmp_path: Path) -> None:
    output = run_pytest(
        tmp_path,
        """
import os
import waypost

seen = set()

def check(registry):
    assert os.environ["WAYPOST"] == registry.address
    with waypost.connect() as client:
        assert client.services().services == ()
        client.register("orders", port=80, ttl=0)
        seen.add(client.status().cluster)

def test_one(waypost_registry):
    check(waypost_registry)

def test_another(waypost_registry):
    check(waypost_registry)
    assert len(seen) == 2

def test_afterwards():
    assert "WAYPOST" not in os.environ
""",
        "-W",
        "error",
    )

    assert "3 passed" in output


def test_async_fixture_controls_the_same_registry(tmp_path: Path) -> None:
    output = run_pytest(
        tmp_path,
        """
import pytest
import waypost

@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_it(anyio_backend, waypost_async_registry, waypost_registry):
    assert waypost_async_registry.address == waypost_registry.address
    async with waypost.connect() as provider:
        registration = await provider.register("orders", port=80)
        await waypost_async_registry.wait_for("orders", 1)
        await waypost_async_registry.silence(registration)
        await waypost_async_registry.clock.advance(10)
        assert await waypost_async_registry.instances("orders") == []
""",
    )

    assert "1 passed" in output


def test_fixture_listing_has_a_description(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "def test_it(): pass", "--fixtures")

    assert "waypost_registry" in output
    assert "Run an in-memory registry with a manual clock" in output
