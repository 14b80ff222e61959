"""The documented Ray Serve application, on a real Ray in a network namespace.

Ray uses fixed ports and looks for the machine's public address, so it gets a network of its own.
"""

import asyncio
import subprocess
import sys
import venv
from pathlib import Path

import httpx
import pytest

import waypost
from tests.floors import PROJECT, ROOT
from tests.interop.deploy.fleet import Fleet, empty_fleet
from tests.support.downloads import cached
from tests.support.namespaces import run_in_namespace
from tests.support.waiting import wait_until

REQUIREMENTS = ("ray[serve]==2.61.0", *PROJECT["dependencies"])
RAY_TIMEOUT_S = 240
"""Ray starts about ten processes, which can take minutes on a busy machine."""
START = """-m ray.scripts.scripts start --head --block --num-cpus 4 --include-dashboard false
--disable-usage-stats --node-ip-address 127.0.0.1 --object-store-memory 104857600"""
FACTORY = """
import waypost
from fastapi import FastAPI
from ray import serve

def create():
    app = FastAPI()
    app.get("/items/1")(lambda: {"name": "coffee"})
    return waypost.asgi.registered(app, "orders", port=8000)

# By default, Ray 2.61 stops the last old replica 2 s after the first new one has started. On a busy
# machine, the new replica's probe can take longer, and the instance is then registered again.
@serve.deployment(num_replicas=2, graceful_shutdown_wait_loop_s=15)
@serve.ingress(create)
class Orders:
    pass

orders = Orders.bind()
"""


def install(place: Path) -> None:
    """Create a separate environment, because Ray conflicts with the development dependencies."""
    venv.create(place, symlinks=True)
    pip = (sys.executable, "-m", "pip", "--python", place / "bin/python")
    subprocess.run([*pip, "install", "--quiet", *REQUIREMENTS], check=True)


@pytest.mark.older_python  # for Ray
@pytest.mark.timeout(5 * RAY_TIMEOUT_S)
def test_replicas_are_one_instance_across_an_update() -> None:
    result = run_in_namespace(__name__, cached([*REQUIREMENTS, sys.version], install))

    assert result.code == 0, result.out


async def run(fleet: Fleet, *command: str) -> str:
    """Run a command to its end, and return its output."""
    process = await asyncio.create_subprocess_exec(
        *command,
        cwd=fleet.folder,
        env=fleet.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    output = (await process.communicate())[0].decode()
    assert process.returncode == 0, output
    return output


async def item(fleet: Fleet) -> str:
    transport = waypost.httpx.AsyncTransport(waypost.Balancer(fleet.client))
    async with httpx.AsyncClient(transport=transport, timeout=RAY_TIMEOUT_S) as client:
        return (await client.get("http://orders/items/1")).json()["name"]


async def main(place: Path) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    python = str(place / "bin/python")  # The scripts name the place before it was renamed.
    serve = (python, "-c", "from ray.serve.scripts import cli; cli()", "run", "--non-blocking")
    async with empty_fleet(f"{python} {START}", 1) as fleet:
        fleet.environment = {
            "PYTHONPATH": str(ROOT / "src"),
            "PYTHONUNBUFFERED": "1",
            "RAY_ADDRESS": "127.0.0.1:6379",
            "RAY_AUTH_MODE": "disabled",
            "RAY_TMPDIR": str(fleet.folder),
        }
        (fleet.folder / "factory.py").write_text(FACTORY)
        fleet.spawn(fleet.ports[0])
        ray = fleet.processes[fleet.ports[0]]
        await wait_until(
            lambda: "runtime started" in fleet.log or ray.poll() is not None,
            timeout_s=RAY_TIMEOUT_S,
        )
        assert ray.poll() is None

        output = await run(fleet, *serve, "factory:orders")
        await wait_until(lambda: fleet.serving == [8000], timeout_s=RAY_TIMEOUT_S)
        assert await item(fleet) == "coffee"
        before = [each.instance for each in fleet.records]

        output += await run(fleet, *serve, "serve_ray:orders")
        assert await item(fleet) == "tea"
        assert [each.instance for each in fleet.records] == before
        logs = fleet.folder.glob("ray/session_latest/logs/worker-*.err")
        output += "".join(path.read_text() for path in logs)
        assert "Waypost registered" in output
        assert "not registered" not in output
        assert "is registered at" not in output

        await run(fleet, python, "-c", "from ray import serve; serve.delete('default')")
        await wait_until(lambda: not fleet.records)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
