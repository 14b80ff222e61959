"""A node rolls back a faulty version, based on the calls that a proxy reports."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import httpx2

from tests.support.ports import free_port
from tests.support.processes import Cli
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._cli.demo.provider import FAULTY

PROVIDER = (sys.executable, "-m", "waypost._cli.demo.provider")


def test_faulty_version_is_rolled_back(tmp_path: Path) -> None:
    cli, port = Cli(tmp_path), free_port()
    with cli.serve() as node, httpx2.Client(timeout=TIMEOUT_S) as http, ExitStack() as stack:

        def start_provider(name: str, version: str) -> None:
            arguments = node.address, "orders", name, "3600", version
            provider = cli.start(*arguments, command=PROVIDER, stdin=subprocess.PIPE)
            stack.enter_context(provider).read_json()

        def responders() -> set[str]:
            return {http.get(f"http://127.0.0.1:{port}/").text for _ in range(20)}

        start_provider("old", "1.0")
        stack.enter_context(cli.start("proxy", f"orders:{port}", server=node.address)).read_json()
        # Only the errors can end this rollout, however slow the machine is.
        plan = "--to", FAULTY, "--steps", "50", "--hold", "1h", "--max-slowdown", "1000"
        assert cli.run("rollout", "orders", *plan, "--no-wait", server=node.address).code == 0
        start_provider("new", FAULTY)

        poll_until(lambda: "new" in responders())
        poll_until(lambda: responders() == {"old"}, timeout_s=4 * TIMEOUT_S)

        status = cli.run("rollout", "status", "orders", server=node.address).json
        assert (status["state"], status["shares"]) == ("rolled_back", {"1.0": 100, FAULTY: 0})
