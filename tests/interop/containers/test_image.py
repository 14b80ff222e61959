"""Tests for the container image and the Compose files. They run $WAYPOST_IMAGE in Podman."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.clients.program import Program
from tests.support.downloads import docker_compose
from tests.support.go_image import COMMAND, build_go_image
from tests.support.paths import ROOT
from tests.support.processes import WAYPOST
from tests.support.waiting import poll_until

DEPLOY = ROOT / "deploy"
IMAGE = os.environ.get("WAYPOST_IMAGE", "")
BASES = os.environ.get("TEST_BASE_IMAGES", "").split()
CONFINED = "--read-only --read-only-tmpfs=false --cap-drop=all --passwd=false"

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
    compose = [docker_compose(), "-H", url, "-p", "waypost-test"]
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


@pytest.fixture(scope="module", params=["scratch", *BASES])
def go_image(request: pytest.FixtureRequest) -> Iterator[str]:
    """An image without Python, to which the guide's lines have added Waypost."""
    tag = f"localhost/waypost-test-go:{os.getpid()}"
    build_go_image("podman", IMAGE, tag, request.param)
    yield tag
    podman(f"untag {tag} {tag}")


def test_standalone_command_resolves_names_and_uses_the_images_cas(
    go_image: str, tmp_path: Path
) -> None:
    create = (
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=orders "
        "-addext subjectAltName=DNS:orders.waypost"
    )
    subprocess.run(create.split(), cwd=tmp_path, capture_output=True, check=True)
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    for path in (tmp_path, *tmp_path.iterdir()):
        path.chmod(0o755)
    network = "--network=none --sysctl=net.ipv4.ip_unprivileged_port_start=53"
    node = podman(f"run --detach {network} {IMAGE} serve --dns-port=53 --advertise=127.0.0.1:8300")
    try:
        wait_until_healthy(node)
        podman(f"exec {node} waypost allow dns --resolve=orders")
        orders, web = (podman(f"exec {node} waypost allow {name}") for name in ("orders", "web"))
        start = f"run {CONFINED} --network=container:{node}"
        podman(
            f"{start} --detach --env={orders} --env=ORDERS_URL= --env=PORT=8000 "
            f"--volume={tmp_path}:/tls --env=TLS_FILES=/tls/tls --entrypoint={COMMAND} {go_image} "
            "run orders --version=1.0 --meta=scheme=https -- /server serve"
        )
        podman(f"exec {node} waypost ready orders --version=1.0")

        # The containers share one address, so the DNS name of orders also leads to the node.
        web = re.sub("@.*#", "@orders.service.waypost:8300#", web)
        start += f" --rm --volume={tmp_path}/resolv.conf:/etc/resolv.conf --env={web}"
        call = f"--env=ORDERS_URL=https://orders.waypost {go_image} /server call"
        assert "certificate" in podman(f"{start} {call}")
        trust = f"--volume={tmp_path}/tls.crt:/etc/ssl/certs/ca-certificates.crt"
        assert podman(f"{start} {trust} {call}") == "200 1.0"
    finally:
        podman(f"rm --force --depend --volumes {node}")


def test_standalone_command_ignores_and_keeps_the_programs_variables(
    go_image: str, tmp_path: Path
) -> None:
    for name in ("libc.so.6", "libssl.so.3", "click.py"):
        (tmp_path / name).touch()
    tmp_path.chmod(0o755)
    start = f"run --rm {CONFINED} --network=none --hostname=web --volume={tmp_path}:/other"
    for name in ("LD_LIBRARY_PATH", "PYTHONHOME", "PYTHONPATH"):
        start += f" --env={name}=/other"

    alone = podman(f"{start} --entrypoint=/server {go_image} env").splitlines()
    wrapped = podman(f"{start} {go_image} /server env").splitlines()

    changed = {line.partition("=")[0] for line in set(alone) ^ set(wrapped)}
    assert {name for name in changed if "WAYPOST" not in name} == {"ORDERS_URL", "PYTHONPATH"}


def test_another_python_runs_under_the_standalone_command() -> None:
    start = f"run --rm --network=none --entrypoint={COMMAND} {IMAGE} run -- /usr/local/bin/python3"
    script = "import ssl, sys; print(sys.path, open('/proc/self/maps').read())"

    loaded = run("podman", *start.split(), "-c", script)

    assert "libssl" in loaded
    assert "standalone" not in loaded


def test_standalone_directory_has_the_licenses() -> None:
    files = podman(f"run --rm --network=none --entrypoint=find {IMAGE} {Path(COMMAND).parent}")

    for pattern in ("libc6/copyright", "LGPL-2.1", r"python3\.\d+/LICENSE", "uvloop-.*/LICENSE"):
        assert re.search(pattern, files), pattern
