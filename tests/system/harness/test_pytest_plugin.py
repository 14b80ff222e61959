"""The pytest plugin provides its fixtures on request, and has no effect otherwise."""

import os
import subprocess
import sys
from pathlib import Path


def run_pytest(directory: Path, test: str, *arguments: str) -> str:
    (directory / "test_it.py").write_text(test)
    done = subprocess.run(
        [
            *(sys.executable, "-W", "error", "-m", "pytest", "-q", "-p", "no:cacheprovider"),
            *("-p", "no:schemathesis", *arguments),
        ],
        cwd=directory,
        env={**os.environ, "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_run_that_does_not_use_it_imports_nothing_of_the_registry(tmp_path: Path) -> None:
    printed = run_pytest(
        tmp_path,
        """
import sys

def test_it():
    ours = {name for name in sys.modules if name.split(".")[0] == "waypost"}
    assert ours == {"waypost", "waypost.testing", "waypost.testing.plugin"}
    assert not {"uvloop", "msgspec", "httptools"} & set(sys.modules)
""",
    )

    assert "1 passed" in printed
    assert "warning" not in printed


def test_each_test_has_a_registry_of_its_own_that_the_environment_names(tmp_path: Path) -> None:
    printed = run_pytest(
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

    assert "3 passed" in printed


def test_async_fixture_controls_the_registry_that_the_environment_names(tmp_path: Path) -> None:
    printed = run_pytest(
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

    assert "1 passed" in printed


def test_the_fixture_says_what_it_is(tmp_path: Path) -> None:
    printed = run_pytest(tmp_path, "def test_it(): pass", "--fixtures")

    assert "waypost_registry" in printed
    assert "Run an in-memory registry with a manual clock" in printed
