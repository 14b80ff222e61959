"""An older Python beside this version: installing on it, and a program that has Waypost 1.1."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.interop.older_python import PYTHON, environment_with
from tests.support.network_guard.plugin import allow_downloads
from tests.support.paths import ROOT
from tests.support.processes import Cli

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

RELEASE = "910f99e7261ee90ee41de5aa44acb08f3baf35ed"  # 1.1.0, the last one for older Pythons
SERVER = """
import uvicorn

async def app(scope, receive, send):
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"tea"})

uvicorn.run(app, port=0, lifespan="off")
"""
CALLER = "from urllib.request import urlopen; print(urlopen('http://orders.waypost/').read())"


def test_make_names_the_python_that_it_needs(tmp_path: Path) -> None:
    command = "make", f"PYTHON={PYTHON}", f"VENV={tmp_path}", "demo"
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert result.returncode != 0
    assert "Waypost needs Python 3.15" in result.stderr


def test_pip_names_the_python_that_it_needs() -> None:
    pip = sys.executable, "-m", "pip", "--python", environment_with("wheel") / "bin/python"
    command = *pip, "install", "--dry-run", ROOT
    with allow_downloads():
        result = subprocess.run(command, capture_output=True, text=True, check=False)

    assert result.returncode != 0
    assert "Waypost needs Python 3.15" in result.stderr
    assert "Traceback" not in result.stderr


def test_hooks_and_calls_by_name_of_the_earlier_release_work(tmp_path: Path) -> None:
    environment = environment_with(f"waypost @ git+file://{ROOT}@{RELEASE}", "uvicorn")
    python = str(environment / "bin/python")
    cli = Cli(tmp_path)
    with (
        cli.serve() as node,
        cli.start("run", "orders", "--", python, "-c", SERVER, server=node.address) as orders,
    ):
        orders.wait_for_stderr("Waypost registered")
        caller = cli.spawn("run", "--", python, "-c", CALLER, server=node.address)
        errors = orders.stop().err

    assert caller.out == "b'tea'\n"
    assert "Drained" in errors
    assert "Traceback" not in errors + caller.err
    assert "Python 3.15" not in errors + caller.err
