"""Run the tutorial and some recipes from their own code blocks."""

import math
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.downloads import installed
from tests.support.namespaces import private_loopback
from tests.support.pages import Page
from tests.support.paths import ROOT
from tests.support.processes import Process

# The tutorial waits for two rollouts and an alert, which takes about three minutes.
pytestmark = pytest.mark.timeout(600)

TUTORIAL = (ROOT / "docs/tutorials/quickstart.md").read_text()
SECURED_NODE = """
waypost cluster secret --output secret
waypost serve --data-dir data --secret-file secret --https-port 8501 &
until waypost status --data-dir data; do sleep 1; done
waypost allow me --admin --data-dir data --output me.env
export WAYPOST=@me.env
"""
STATIC_ORDERS = """
mkdir items && echo 'green tea' > items/1
waypost run orders --version 1 -- python -m http.server 8000 --bind 127.0.0.1 &
waypost ready orders --version 1
"""
REDIS = """
waypost run redis --version 1 -- redis-server --save "" --port 6400 --bind 127.0.0.1 &
waypost ready redis --version 1
"""
REDIS_PRIMARY = """
export REDIS_PASSWORD=tea
waypost run redis --version 2 --tag primary -- \
    redis-server --save "" --port 6401 --bind 127.0.0.1 --requirepass tea &
waypost ready redis --version 2
cat > worker <<END
#!/usr/bin/env python
import os, redis
print({redis.from_url(os.environ["REDIS_URL"]).info()["tcp_port"] for _ in range(20)})
END
chmod +x worker
"""
CHAT = """
waypost run chat --version 1 -- python -c '
from websockets.sync.server import serve
serve(lambda peer: peer.send(peer.request.path), "127.0.0.1", 8000).serve_forever()' &
waypost ready chat --version 1
cat > bot.py <<END
import os, websockets.sync.client
with websockets.sync.client.connect(os.environ["CHAT_URL"]) as chat:
    print("Joined", chat.recv())
END
"""
ORDERS_1_0 = """
waypost allow orders --register orders --resolve orders --output orders.waypost
printf 'import fastapi\\napp = fastapi.FastAPI()\\n' > orders.py
WAYPOST=@orders.waypost waypost run orders --version 1.0 -- uvicorn orders:app --port 8000 &
old=$!
waypost ready orders --version 1.0
"""
PRINT_VERSIONS = """
echo "[offered $(waypost resolve orders | grep -oP '"version": ?"\\K[^"]+' | sort | xargs)]"
"""
STOP_OLD = "kill $old; wait $old || true\n"


def _steps(page: str) -> list[str]:
    """Return a shell command for each block that the reader runs or saves."""
    blocks = re.findall(r'(?ms)^```(?:sh|\w+ title="(\S+)")\n(.*?)^```', page)
    return [f"cat > {file} <<'END'\n{text}END\n" if file else text for file, text in blocks]


def _run(steps: list[str], directory: Path) -> str:
    """Run the steps in one shell, which exits at the first failure, and return their output."""
    script = "".join(["trap 'echo \"[exit $?]\"' EXIT\n", *steps])
    env = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "TMPDIR": str(directory),
    }
    with (
        private_loopback(),  # The pages use fixed ports.
        Process(
            ["bash", "-ec", script],
            cwd=directory,
            env=env,
            stderr=subprocess.STDOUT,
            own_group=True,
        ) as shell,
    ):
        shell.expect(lambda: "[exit " in shell.out, "the steps end", timeout_s=math.inf)
        assert "[exit 0]" in shell.out, shell.out
        return shell.out


def test_tutorial_rolls_back_and_alerts_without_a_failed_call(tmp_path: Path) -> None:
    installed("prometheus", "prometheus")
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    page = TUTORIAL.replace("\nwaypost status\n", '\nwaypost status || echo "[status $?]"\n')
    install, *steps = _steps(page)
    assert "pip install" in install  # The tests' own environment replaces this step.

    output = _run(steps, tmp_path)

    assert "The deploy failed with exit code 5." in output
    assert "fails more often" in output
    assert re.findall(r"(?m)^ +\d+ (\d{3} .*)", output) == ['200 {"cents":900}']
    assert "\nWaypostServiceDown\n" in output
    assert "[status 5]" in output


def test_chinese_tutorial_has_the_same_steps() -> None:
    assert _steps((ROOT / "docs/zh/quickstart.md").read_text()) == _steps(TUTORIAL)


def test_node_curl_and_redis_cli_call_through_the_proxy(tmp_path: Path) -> None:
    installed("node", "nodejs")
    installed("redis-server", "redis-server")
    recipes, _ = (ROOT / "docs/how-to/languages.md").read_text().split("## Call a gRPC service")

    output = _run([SECURED_NODE, STATIC_ORDERS, REDIS, *_steps(recipes)], tmp_path)

    assert re.findall("green tea|PONG", output) == ["green tea", "green tea", "PONG"]


def test_redis_py_reaches_only_the_primary_through_the_proxy(tmp_path: Path) -> None:
    installed("redis-server", "redis-server")
    command = Page("databases.md").command("REDIS_URL=")

    assert "{6401}" in _run([SECURED_NODE, REDIS, REDIS_PRIMARY, command], tmp_path)


def test_websockets_library_connects_through_the_proxy(tmp_path: Path) -> None:
    command = Page("call-services.md").command("CHAT_URL=")

    assert "Joined /rooms/1" in _run([SECURED_NODE, CHAT, command], tmp_path)


def _offered_versions(steps: list[str], directory: Path) -> list[str]:
    """Start version 1.0, and return the versions that a lookup finds after each step."""
    steps = [SECURED_NODE, ORDERS_1_0, *(step + PRINT_VERSIONS for step in steps)]
    return re.findall(r"\[offered (.*)\]", _run(steps, directory))


def test_rollout_guide_deploys_a_version_and_goes_back(tmp_path: Path) -> None:
    allow, deploy, go_back = _steps((ROOT / "docs/how-to/rollouts.md").read_text())
    deploy = deploy.replace("--no-wait", "--no-wait --steps 25,100 --hold 10s")

    offered = _offered_versions([allow, deploy + STOP_OLD, go_back], tmp_path)

    assert offered == ["1.0", "1.1", "1.0 1.1"]


def test_split_guide_switches_from_blue_to_green(tmp_path: Path) -> None:
    _, start, look_up, switch, remove = _steps((ROOT / "docs/how-to/splits.md").read_text())

    offered = _offered_versions([start, look_up, switch, STOP_OLD + remove], tmp_path)

    assert offered == ["1.0", "1.0", "2.0", "2.0"]
