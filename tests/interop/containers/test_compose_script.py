"""Run the Compose script of docs/integrations/deploy-versions.md, with the node of deploy/."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import uvicorn

from tests.support.deploys import PROGRAMS, parse_calls, scripts
from tests.support.downloads import docker_compose
from tests.support.paths import ROOT
from tests.support.processes import Process

HOST, IMAGE = os.environ.get("TEST_DOCKER_HOST", ""), os.environ.get("TEST_IMAGE", "")
pytestmark = [
    pytest.mark.outside_gate("It needs a container engine."),
    pytest.mark.skipif(not (HOST and IMAGE), reason="needs $TEST_DOCKER_HOST and $TEST_IMAGE"),
    pytest.mark.timeout(900),
]
NODE = f"docker compose -p waypost-guide -f '{ROOT}/deploy/compose.yaml'"
PROJECTS = "docker compose ls --all --quiet | sed -n /^orders-/p"
# Waypost's image has uvicorn's dependencies, so the test needs no second image.
OVERRIDE = {
    "services": {
        "orders": {
            "image": IMAGE,
            "command": "run orders --port 8000 -- python -m uvicorn asgi:app --host 0.0.0.0",
            "env_file": "orders.env",
            "environment": {"PYTHONPATH": "/code:/packages"},
            "volumes": [f"{PROGRAMS}:/code:ro", f"{uvicorn.__path__[0]}:/packages/uvicorn:ro"],
            "healthcheck": {"disable": True},
        }
    },
    "networks": {"default": {"name": "waypost-guide_default"}},
}


def test_deploy_fails_only_for_a_crash_or_a_rejection(tmp_path: Path) -> None:
    scripts.write_files(tmp_path)
    (tmp_path / "orders.toml").write_text(scripts.SHORT_PLAN)
    (tmp_path / "compose.override.yaml").write_text(json.dumps(OVERRIDE))
    (plugins := tmp_path / ".docker/cli-plugins").mkdir(parents=True)
    (plugins / "docker-compose").symlink_to(docker_compose())
    env = {"PATH": f"{sys.prefix}/bin:{os.environ['PATH']}", "HOME": str(tmp_path)}
    env |= {"DOCKER_HOST": HOST, "WAYPOST_IMAGE": IMAGE}

    def run(command: str) -> str:
        return subprocess.check_output(["sh", "-c", command], cwd=tmp_path, env=env, text=True)

    def deploy(release: str) -> scripts.Outcome:
        (tmp_path / "orders.env").write_text(f"RELEASE={release}\n")
        command = ["bash", "deploy-compose.sh"]
        return subprocess.run(
            command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False
        )

    assert not run(PROJECTS), "The test would stop existing projects. Use a disposable engine."
    with ExitStack() as stack:
        stack.callback(run, f"{NODE} down --volumes")
        stack.callback(run, f"{PROJECTS} | xargs -I NAME docker compose -p NAME down --volumes")
        run(f"{NODE} up --wait --no-build")
        declare = "cat >/tmp/orders.toml; waypost apply /tmp/orders.toml"
        run(f"{NODE} exec -T waypost sh -c '{declare}' <orders.toml")
        line = run(f"{NODE} exec -T waypost waypost allow orders </dev/null | tee orders.token")
        env["WAYPOST"] = line.strip().removeprefix("WAYPOST=").replace("@waypost:", "@127.0.0.1:")
        scripts.expect(deploy, "1.0")

        with Process([sys.executable, PROGRAMS / "shopper.py"], env=env) as shopper:
            scripts.check_releases(deploy, lambda: parse_calls(shopper.out))

        assert len(run(PROJECTS).split()) == 1
