"""Tests for the container image and the Compose files. They run $WAYPOST_IMAGE in Podman."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.clients.program import Program
from tests.support.downloads import from_conda
from tests.support.paths import ROOT
from tests.support.processes import WAYPOST
from tests.support.waiting import poll_until

DEPLOY = ROOT / "deploy"
IMAGE = os.environ.get("WAYPOST_IMAGE", "")

pytestmark = [
    pytest.mark.prove,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not (IMAGE and shutil.which("podman")),
        reason="needs podman, and the name of a built image in $WAYPOST_IMAGE",
    ),
]


def run(*command: str) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def podman(command: str) -> str:
    return run("podman", *command.split())


def is_healthy(container: str) -> bool:
    # Podman schedules health checks only under systemd.
    return subprocess.run(["podman", "healthcheck", "run", container], check=False).returncode == 0


def wait_until_healthy(container: str) -> None:
    poll_until(lambda: is_healthy(container), lambda: podman(f"logs {container}"), timeout_s=90)


def up(compose: list[str]) -> None:
    """Run ``up --wait``, and meanwhile run the health checks that it waits for."""

    def has_finished() -> bool:
        for container in podman("ps --quiet --filter=name=waypost-test-").split():
            is_healthy(container)
        return process.poll() is not None

    with subprocess.Popen([*compose, "up", "--wait", "--no-build"]) as process:
        try:
            poll_until(has_finished, timeout_s=120)
        finally:
            process.kill()
    assert process.returncode == 0


@contextmanager
def project(file: str, directory: Path) -> Iterator[list[str]]:
    """Start a Compose file, and yield the command that controls it."""
    url = f"unix://{directory}/api"
    compose = [from_conda("docker-compose", "docker-compose"), "-H", url, "-p", "waypost-test"]
    compose += ["-f", str(DEPLOY / file)]
    with Program(directory, ["podman", "system", "service", "--time=0", url]):
        poll_until((directory / "api").exists)
        try:
            up(compose)
            yield compose
        finally:
            run(*compose, "down", "--volumes")


def test_image_runs_unprivileged_and_advertises_a_reachable_address() -> None:
    node = podman(f"run --detach --read-only --cap-drop=all {IMAGE}")
    try:
        wait_until_healthy(node)
        server = podman(f"exec {node} waypost allow orders").removeprefix("WAYPOST=")
        podman(f"run --rm --env=WAYPOST={server} {IMAGE} register orders --port=80 --ttl=0")

        assert podman(f"exec {node} id -u") == "10001"
        assert "orders" in podman(f"exec {node} waypost list services")
        podman(f"stop {node}")
        assert podman(f"wait {node}") == "0"
    finally:
        podman(f"rm --force --volumes {node}")


def test_single_node_keeps_its_data_in_a_new_container(tmp_path: Path) -> None:
    node = "waypost-test-waypost-1"
    with project("compose.yaml", tmp_path) as compose:
        server = podman(f"exec {node} waypost allow orders").removeprefix("WAYPOST=")
        run(*compose, "down")
        up(compose)

        assert "@waypost:8300" in server
        run(*WAYPOST, "list", "services", "--server", server.replace("@waypost:", "@127.0.0.1:"))


def test_cluster_survives_one_failure_and_is_unhealthy_after_two(tmp_path: Path) -> None:
    a, b, c = (f"waypost-test-{name}-1" for name in "abc")
    with project("compose.cluster.yaml", tmp_path) as compose:
        server = podman(f"exec {a} waypost allow orders").removeprefix("WAYPOST=")
        run(*compose, "down")
        up(compose)
        assert len(json.loads(podman(f"exec {a} waypost cluster status"))["members"]) == 3
        podman(f"stop {a}")
        client = f"run --rm --network=waypost-test_default --env=WAYPOST={server} {IMAGE}"
        podman(f"{client} register orders --port=80 --ttl=0")
        podman(f"stop {b}")
        poll_until(lambda: not is_healthy(c))
