"""A late import after an upgrade in place says to restart."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import httpx2
import pytest

import waypost
from tests.support.processes import Cli
from waypost._base.extensions import apis

PROGRAM = """
import os, pathlib, time
import waypost, waypost._base.installation

def write(name, text=""):
    path = pathlib.Path("waypost", name)
    path.write_text(text or path.read_text())
    os.utime(path, (time.time() + 1,) * 2)  # A file system's clock can be coarse.

def install(commit):
    write("__init__.py"), write("model/__init__.py"), write("_base/protocol/commit.txt", commit)

waypost._base.installation._STARTING_S = 0
{change}
for _ in range(2):
    try:
        print(waypost.Instance.__name__)
    except ImportError as error:
        print(error)
"""
NODE = """
import waypost._cli.main, waypost._base.installation
waypost._base.installation._STARTING_S = 0
waypost._cli.main.main()
"""
RESTART = "Restart the whole program"


def run(folder: Path, commit: str, change: str) -> subprocess.CompletedProcess[str]:
    package = folder / "waypost"
    ignore = shutil.ignore_patterns("_server", "__pycache__")
    shutil.copytree(Path(waypost.__file__).parent, package, ignore=ignore)
    (package / "_base/protocol/commit.txt").write_text(commit)
    command = [sys.executable, "-c", PROGRAM.format(change=change)]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True)


@pytest.mark.parametrize(
    ("commit", "change"),
    [
        ("1a", "install('2b')"),
        ("1a.dirty", "install('1a.dirty')"),
        ("", "install(' ')"),
        ("1a", "write('model/__init__.py')"),
        ("1a", "os.rename('waypost', 'uninstalled')"),
    ],
)
def test_other_build_raises_and_logs_once(tmp_path: Path, commit: str, change: str) -> None:
    result = run(tmp_path, commit, change)

    assert result.stdout.count(RESTART) == 2
    (line,) = result.stderr.splitlines()
    assert RESTART in line


@pytest.mark.parametrize("change", ["", "install('1a')"])
def test_same_build_is_imported(tmp_path: Path, change: str) -> None:
    result = run(tmp_path, "1a", change)

    assert (result.stdout.split(), result.stderr) == (["Instance"] * 2, "")


def test_application_still_loads(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("from waypost import Instance")

    result = run(tmp_path, "1a", "install('2b'); import shop")

    assert result.stdout.split() == ["Instance"] * 2
    assert RESTART in result.stderr


def test_patch_does_not_blame_its_library(tmp_path: Path) -> None:
    change = "instrument = waypost.instrument; import urllib.request; install('2b'); instrument()"

    (line,) = run(tmp_path, "1a", change).stderr.splitlines()

    assert RESTART in line


def test_node_needs_no_further_module(tmp_path: Path) -> None:
    package = tmp_path / "waypost"
    shutil.copytree(Path(waypost.__file__).parent, package)
    (package / "_base/protocol/commit.txt").write_text("1a")
    shared = {name: each.path for name, each in apis().items() if each.path}
    options = "--port=0", "--http-port=0", "--dns-port=0", f"--with={','.join(shared)}"
    command = [sys.executable, "-c", NODE, "serve", "--data-dir=data", *options]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout is not None
            ready = json.loads(node.stdout.readline())
            (package / "_base/protocol/commit.txt").write_text("2b")
            cli = Cli(tmp_path)

            def problems() -> list[str]:
                status = cli.run("status", "--json", server=ready["native"]).out
                return [each["message"] for each in json.loads(status)["problems"]]

            with httpx2.Client(base_url=f"http://{ready['http']}") as client:
                assert client.get("/metrics").status_code == 200
                for path in shared.values():
                    response = client.get(f"/{path}/nothing")
                    assert response.status_code in (404, 501)
                    assert "disabled" not in response.text
                assert client.get("/").status_code == 200

            switch = "cluster", "switch", "--engine=etcd", "--etcd=http://127.0.0.1:1"
            assert "etcd" in cli.run(*switch, server=ready["native"]).err
            assert problems() == []
        finally:
            node.kill()
