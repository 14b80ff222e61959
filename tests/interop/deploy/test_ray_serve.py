"""The documented Ray Serve application, on a real Ray and an older Python.

Ray uses fixed ports and looks for the machine's public address, so it gets a network of its own.
"""

import asyncio
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

import waypost
from tests.interop.deploy.fleet import empty_fleet
from tests.interop.older_python import environment_with
from tests.support.namespaces import run_in_namespace
from tests.support.pages import Page
from tests.support.waiting import wait_until

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

RAY_TIMEOUT_S = 240  # Ray starts about ten processes, which can take minutes on a busy machine.


@pytest.mark.timeout(4 * RAY_TIMEOUT_S)
def test_ray_is_registered_once_it_answers_and_is_drained() -> None:
    result = run_in_namespace(__name__, environment_with("ray[serve]==2.61.0"))

    assert result.code == 0, result.out


async def main(environment: Path) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    async with empty_fleet("waypost run orders --file services.toml", 1) as fleet:
        fleet.environment = {"RAY_TMPDIR": str(fleet.folder), "RAY_USAGE_STATS_ENABLED": "0"}
        (fleet.folder / ".venv").symlink_to(environment)
        for name, content in Page("runtimes.md").files.items():
            (fleet.folder / name).write_text(content)

        fleet.spawn(fleet.ports[0])
        await wait_until(lambda: fleet.serving == [8000], timeout_s=RAY_TIMEOUT_S)
        transport = waypost.httpx.AsyncTransport(waypost.Balancer(fleet.client))
        async with httpx.AsyncClient(transport=transport, timeout=RAY_TIMEOUT_S) as client:
            assert (await client.get("http://orders/items/1")).json() == {"name": "tea"}

        command = fleet.processes[fleet.ports[0]]
        command.terminate()
        await wait_until(lambda: command.poll() is not None, timeout_s=RAY_TIMEOUT_S)
        await wait_until(lambda: not fleet.records)
        assert "Drained" in fleet.log
        assert "Traceback" not in fleet.log


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
