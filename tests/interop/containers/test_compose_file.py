"""Run the Compose example of docs/integrations/containers.md, with processes for its containers.

Compose itself parses the files, so the test needs no container engine.
"""

import json
import re
import shlex
from pathlib import Path

import httpx2
import pytest

from tests.support.downloads import docker_compose, installed
from tests.support.pages import Page
from tests.support.processes import Process
from tests.support.secured_machine import HOST, secured_machine

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(400),
]
PAGE = Page("containers.md")
FILES = {
    "docker": '#!/bin/sh\n[ "$1" = compose ] || { shift 3; exec "$@"; }\n',
    ".env": "SECRET_KEY=secret\nREDIS_PASSWORD=tea",
    "start-redis": Page("databases.md").files["start-redis"],
    "migrate.py": "import os, redis; redis.from_url(os.environ['DB']).set('schema', 'migrated')",
    "app.py": """
import os, redis
from starlette.responses import PlainTextResponse
schema = redis.from_url(os.environ["DB"]).get("schema").decode()
app = PlainTextResponse(f"{schema} {os.environ['SECRET_KEY']}")
""",
}


def test_programs_start_with_their_tokens_after_the_migration(tmp_path: Path) -> None:
    compose = docker_compose()
    installed("redis-server", "redis-server")
    (entrypoint,) = re.findall(r'ENTRYPOINT (\["waypost", .*)', PAGE.text)
    script = PAGE.files["start.sh"].replace("/tmp/", f"{tmp_path}/node-")

    with secured_machine(tmp_path) as machine:
        machine.write(PAGE.files | FILES | {"start.sh": script})
        tokens = machine.run("chmod +x docker; sh start.sh >&2; cat *.token")
        assert machine.run("sh start.sh >&2; cat *.token") == tokens
        services = json.loads(machine.run(f"{compose} -p shop config --format json"))["services"]
        machine.run("rm .env")  # The image does not have that file.
        [volume] = services["db"]["volumes"]
        assert services["db"]["environment"]["STATE_DIRECTORY"] == volume["target"]
        services["db"]["environment"]["STATE_DIRECTORY"] = str(data := tmp_path / "volume")

        def start(name: str) -> Process:
            command = shlex.join(json.loads(entrypoint) + services[name]["command"])
            process = machine.start(command, **services[name]["environment"])
            machine.callback(process.stop)
            return process

        condition = services["api"]["depends_on"]["migrate"]["condition"]
        assert condition == "service_completed_successfully"
        migration = start("migrate")
        migration.wait_for_stderr("db.waypost")
        start("db")
        assert migration.wait().code == 0
        assert list(data.glob("appendonly*"))
        for process in (start("api"), start("gateway")):
            process.wait_for_stderr("Waypost registered")

        # A published port leads to the container's address, with the browser's Host.
        response = httpx2.get(f"http://{HOST}:8080", headers={"Host": "localhost:8080"}, timeout=30)
        assert response.text == "migrated secret"
        assert httpx2.get(f"http://{HOST}:8000", timeout=30).status_code == 403
