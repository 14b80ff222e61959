"""Follow the tutorials and the canary guide on a copy of examples/shop."""

import json
import math
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.support.clients.consul.programs import TRAEFIK
from tests.support.downloads import from_conda
from tests.support.namespaces import private_loopback
from tests.support.paths import ROOT
from tests.support.processes import Process, run_process

pytestmark = [
    pytest.mark.prove,
    pytest.mark.timeout(600),  # Each page promises at most ten minutes.
]

ROLLED_BACK = 5
"""The exit code of a rollout that was rolled back."""
PLAN = "--steps 25,50 --hold 30s"
FOLLOWS_FAULTY_VERSION = re.compile("rollout (payments --to 2.0|status storefront --wait)")


@pytest.fixture(autouse=True)
def _private_ports() -> Iterator[None]:
    with private_loopback():  # The shop has fixed ports.
        yield


@pytest.fixture(scope="module")  # The download precedes the private network.
def traefik() -> Path:
    return Path(from_conda("traefik", TRAEFIK))


class Shell(Process):
    """A shell that keeps its variables, directory and background jobs between commands."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            ["bash"],
            cwd=directory,
            env=os.environ | {"TMPDIR": str(directory)},
            stdin=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            own_group=True,
        )

    def run(self, command: str) -> str:
        """Run a command, check its exit code, and return the output that appeared meanwhile.

        For a server that starts in the background, wait until it has registered.
        """
        start = len(self.out)
        self.write_line(f'{command}\necho "[exit $?]"')
        output, code = self._wait_for(r"(?s)(.*)\[exit (\d+)\]\n", start).groups()
        is_faulty = FOLLOWS_FAULTY_VERSION.search(command)
        assert int(code) == (ROLLED_BACK if is_faulty else 0), f"{command}\n{output}"
        assert not is_faulty or "fails more often" in output, output
        if "uvicorn" in command:
            outcome = self._wait_for("Waypost registered|could not be registered|Error", start)
            assert outcome[0] == "Waypost registered", outcome.string
        return output

    def follow(self, page: str) -> dict[str, str]:
        """Save the files and run the commands of a page. Return each command's last output."""
        output: dict[str, str] = {}
        blocks = re.findall(r'(?ms)^```(?:sh|python title="(\S+)")\n(.*?)^```', page)
        for file, content in blocks:
            if file:
                self.run(f"cat > {file} <<'END'\n{content}END")
            else:
                output |= {command: self.run(command) for command in content.splitlines()}
        return output

    def _wait_for(self, pattern: str, start: int) -> re.Match[str]:
        # A rollout takes minutes, so only the test's timeout applies.
        return self.expect(
            lambda: re.search(pattern, self.out[start:]), f"it prints {pattern}", timeout_s=math.inf
        )


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Path]:
    """Run the shop as the first terminal does, and return the directory with its logs."""
    pytest.importorskip("grpc_tools", reason="Install examples/shop/requirements.txt.")
    copy = tmp_path / "examples/shop"
    shutil.copytree(ROOT / "examples/shop", copy, ignore=shutil.ignore_patterns(".run"))
    # Run the target's recipe with this interpreter, because make would install packages.
    assert "/python examples/shop/shop.py up\n" in (ROOT / "Makefile").read_text()
    up = [sys.executable, "examples/shop/shop.py", "up"]
    with Process(up, cwd=tmp_path) as process:
        try:
            _log_in(process)
            yield copy / ".run"
            groups = [int(path.read_text()) for path in copy.glob(".run/*.pid")]
        finally:
            process.send_signal(signal.SIGINT)
            result = process.wait()

    assert result.code == 0, result
    assert not (copy / ".run").exists()
    sessions = subprocess.check_output(["ps", "-e", "-o", "sid=,stat="], text=True).splitlines()
    assert [s for s in sessions if int(s.split()[0]) in groups and "Z" not in s] == []


@pytest.fixture
def terminal(shop: Path, tmp_path: Path) -> Iterator[Shell]:
    with Shell(tmp_path) as second_terminal:
        yield second_terminal


def test_tutorial_loses_no_order(shop: Path, terminal: Shell) -> None:
    _, steps = (ROOT / "docs/tutorials/shop.md").read_text().split("```sh\nmake shop\n```")

    output = terminal.follow(steps)

    assert len(json.loads(output["waypost cluster status"])["members"]) == 3
    orders = [text for command, text in output.items() if command.startswith("curl")]
    assert [json.loads(text)["cents"] for text in orders] == [450, 225]
    assert '"label":"passed"' in output["waypost rollout status catalog --wait"]
    assert '"label":"passed"' in output[f"waypost rollout payments --to 2.1 {PLAN}"]
    assert '"silence":"session"' in output["waypost history catalog"]
    assert re.search(r"Orders: \d{3,} placed, 0 failed", output["shop status"])
    assert "receipts-1" in output["shop status"]
    assert "Receipt for order" in (shop / "receipts-1.log").read_text()


def test_added_service_is_called_through_a_canary(terminal: Shell) -> None:
    steps, clean_up = (ROOT / "docs/tutorials/add-a-service.md").read_text().split("## Clean up")
    canary, _ = (ROOT / "docs/how-to/rollouts.md").read_text().split("## Control a rollout")

    output = terminal.follow(steps)

    assert output["waypost resolve quotes"].count('"version":"1.0"') == 2
    calls = output["WAYPOST=@shopper.waypost waypost run -- python call_quotes.py 10"]
    assert calls.count("{'name': 'Green tea', 'cents': 900, 'pid': ") == 10
    terminal.run('until waypost top catalog | grep -q \'"consumer":"quotes"\'; do sleep 1; done')

    output = terminal.follow(canary)

    progress = output["waypost rollout quotes --to 1.1 --steps 25,50,100 --hold 10s"]
    assert '"label":"passed"' in progress
    assert '"consumer":"shopper"' in terminal.run("waypost top quotes")
    terminal.run("while waypost resolve quotes --version 1.0 --health any; do sleep 1; done")
    # The script exits at its first failed call.
    assert "call_quotes.py" in terminal.run("jobs -r")
    terminal.follow(clean_up)
    terminal.run("kill %4")


def test_faulty_version_is_rolled_back_without_a_command(tmp_path: Path) -> None:
    _, guide = (ROOT / "docs/how-to/rollouts.md").read_text().split("## Roll out automatically")
    steps, _ = re.sub("pip install .*\n", "", guide).split("\n## ")

    with Shell(tmp_path) as terminal:
        terminal.run(f'PATH="{Path(sys.executable).parent}:$PATH"; unset WAYPOST')
        terminal.run("waypost serve & until waypost status; do sleep 1; done")
        terminal.follow(steps)

        assert "fails more often" in terminal.run("waypost history prices")
        assert '"version":"2.0"' not in terminal.run("waypost resolve prices")
        terminal.run("kill %2 %3 %4 %1")


def test_storefront_is_rolled_out_behind_a_gateway(terminal: Shell, traefik: Path) -> None:
    terminal.run(f'PATH="$PATH:{traefik.parent}"')

    output = terminal.follow((ROOT / "docs/tutorials/gateway.md").read_text())

    assert '"label":"passed"' in output[f"waypost rollout storefront --to 2.1 {PLAN}"]
    top = json.loads(output["waypost top storefront"])
    assert set(top["current"]["sources"]) >= {"log", "provider"}
    placed, failed = map(int, re.findall(r"(\d+) placed, (\d+) failed", output["shop status"])[0])
    assert 0 < failed < placed / 10


def test_shop_names_a_port_that_is_in_use(tmp_path: Path) -> None:
    shutil.copytree(
        ROOT / "examples/shop", tmp_path / "shop", ignore=shutil.ignore_patterns(".run")
    )
    up = [sys.executable, "shop/shop.py", "up"]

    with socket.create_server(("127.0.0.1", 19302)):
        result = run_process(up, cwd=tmp_path)

    assert result.code == 1
    assert "127.0.0.1:19302 because it is in use" in result.err


def _log_in(shop: Process) -> None:
    """Wait for the shop to open, and check that its console needs the printed token."""
    shop.expect(lambda: "Ctrl-C" in shop.out, "the shop is open", timeout_s=math.inf)
    printed = shop.out
    [console], [token] = re.findall(r"http://\S+", printed), re.findall(r"wpt_\w+", printed)
    assert httpx.get(f"{console}api/v1/services").status_code == 401
    headers = {"X-Waypost-Console": "1"}
    login = httpx.post(f"{console}api/v1/session", json={"token": token}, headers=headers)
    assert login.is_success, login.text
