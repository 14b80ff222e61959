"""Runs the test suites of requests and httpx with and without ``waypost run``."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from tests.support.downloads import cached, from_pypi

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(1_800),
]
SUITES = {
    "requests": ("pytest_httpbin.plugin", "requests.adapters.HTTPAdapter.send"),
    "httpx": ("anyio.pytest_plugin", "httpx.HTTPTransport.handle_request"),
}
"""The pytest plugin that each suite needs, and a method that Waypost patches."""
PACKAGES = (
    "pytest-httpbin==2.1.0",
    "trustme==1.2.1",
    "PySocks==1.7.1",
    "socksio==1.0.0",
    "chardet==5.2.0",
)
# The suites connect to made-up addresses. With this route, such connections time out as expected.
NETWORK = 'ip link set lo up && ip route add 10.0.0.0/8 dev lo src 127.0.0.1 && exec "$@"'


def source_of(name: str) -> Path:
    """Return the source distribution of the installed version."""
    pin = f"{name}=={version(name)}"

    def download(directory: Path) -> None:
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps"]
        subprocess.run([*pip, "--no-binary", name, "--dest", directory, pin], check=True)

    return next(cached(["sdist", pin], download).glob("*.tar.gz"))


@pytest.mark.parametrize("name", SUITES)
def test_results_are_the_same(name: str, tmp_path: Path) -> None:
    source, (plugin, method) = source_of(name), SUITES[name]
    env = {key: value for key, value in os.environ.items() if key in ("PATH", "HOME")}
    env["PYTHONPATH"] = f"{os.environ.get('PYTHONPATH', '')}:{from_pypi(*PACKAGES)}"
    env["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"

    def run(label: str, *prefix: str) -> dict[str, list[str]]:
        """Return the failures, errors and skips of each test."""
        (folder := tmp_path / label).mkdir()
        subprocess.run(["tar", "xf", source, "--strip-components=1"], cwd=folder, check=True)
        probe = f"import {name}\ndef test_patched(): assert {method}.__wrapped__"
        (folder / "tests/test_probe.py").write_text(probe)
        suite = [sys.executable, "-m", "pytest", "-q", "--tb=line", "-p", plugin, "--junitxml=out"]
        command = ["unshare", "--net", "sh", "-c", NETWORK, "sh", *prefix, *suite, "tests"]
        subprocess.run(command, cwd=folder, env=env, check=False)
        return {
            f"{case.get('classname')}.{case.get('name')}".replace(str(folder), ""): [
                each.tag for each in case
            ]
            for case in ET.parse(folder / "out").iter("testcase")
        }

    with ThreadPoolExecutor() as threads:
        other = threads.submit(run, "patched", sys.executable, "-m", "waypost", "run", "--")
        plain, patched = run("plain"), other.result()

    probe = "tests.test_probe.test_patched"
    assert (plain.pop(probe), patched.pop(probe)) == (["failure"], [])
    assert patched == plain
    assert sum(map(bool, plain.values())) < len(plain) / 10
