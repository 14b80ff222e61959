"""``waypost proxy`` and ``waypost run --upstream``."""

import signal
import socket
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.processes import Cli
from tests.support.waiting import TIMEOUT_S
from waypost._client.blocking import BlockingRegistry

ENV = {"URL": "http://files.waypost/"}
CALLER = """
import http.server, os, signal, sys, urllib.request
def call(when):
    print(when, urllib.request.urlopen(os.environ["URL"]).status, flush=True)
signal.signal(signal.SIGTERM, lambda *_: (call("last"), sys.exit(7)))
call("first")
http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler).serve_forever()
"""


@pytest.fixture(scope="module", autouse=True)
def files(tmp_path_factory: pytest.TempPathFactory, server: str) -> Iterator[None]:
    program = sys.executable, "-m", "http.server", "-b", "127.0.0.1", "0"
    with Cli(tmp_path_factory.mktemp("files")).start(
        "run", "files", "--", *program, server=server
    ) as process:
        process.wait_for_stderr("registered")
        yield


@pytest.mark.parametrize("name", [[], ["web"]], ids=["unnamed", "named"])
def test_proxy_serves_the_first_and_the_last_call(cli: Cli, server: str, name: list[str]) -> None:
    arguments = "run", *name, "--upstream", "URL", "--", sys.executable, "-c", CALLER
    with cli.start(*arguments, server=server, env=ENV) as process:
        process.wait_for_stdout("first")
        if name:
            process.wait_for_stderr("registered web/")
        result = process.stop()

    assert (result.code, result.out) == (7, "first 200\nlast 200\n"), result


def test_zone_option_reaches_the_program_and_its_proxy(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    port = free_port()
    script = f"for _ in {{1..12}}; do echo $WAYPOST_ZONE > /dev/tcp/127.0.0.1/{port}; done"
    options = "--zone", "west", "--upstream", f"tcp://zoned:{port}"
    with (
        socket.create_server(("127.0.0.1", 0)) as west,
        socket.create_server(("127.0.0.1", 0)) as east,
    ):
        for zone, sink in ("west", west), ("east", east):
            registry.register(
                "zoned", host="127.0.0.1", port=sink.getsockname()[1], zone=zone, ttl=0
            )
        west.settimeout(TIMEOUT_S)
        received = b""
        with cli.start("run", *options, "--", "bash", "-c", script, server=server):
            while received != b"west\n" * 12:  # The node also connects, but sends nothing.
                with west.accept()[0] as connection:
                    received += connection.recv(100)


def test_run_logs_the_failure_and_the_recovery_of_a_check(
    cli: Cli, server: str, tmp_path: Path
) -> None:
    (page := tmp_path / "health").touch()
    program = sys.executable, "-m", "http.server", "-b", "127.0.0.1", "-d", str(tmp_path), "0"
    options = "--check", "http=/health", "--check-interval", "1s"
    with cli.start("run", "checked", *options, "--", *program, server=server) as process:
        process.wait_for_stderr("registered")
        page.unlink()
        process.wait_for_stderr("fails: ")
        page.touch()
        process.wait_for_stderr("pass again")

    assert "404" in process.err.partition("fails: ")[2].splitlines()[0]


def test_error_names_only_the_setting_that_helps(cli: Cli, server: str) -> None:
    script = "import os, urllib3; print(urllib3.request('GET', os.environ['URL']).data)"
    env = {"URL": "http://absent.waypost/"}
    result = cli.spawn(
        "run", "--upstream", "URL", "--", sys.executable, "-c", script, server=server, env=env
    )

    assert ("set wait in" in result.out, "The setting" in result.out) == (True, False), result


def test_data_of_a_job_arrives_after_its_exit(cli: Cli) -> None:
    port = free_port()
    script = f"sleep 600 & echo done > /dev/tcp/127.0.0.1/{port}"
    with socket.create_server(("127.0.0.1", 0)) as sink:
        sink.settimeout(TIMEOUT_S)
        static = f"static:sink=127.0.0.1:{sink.getsockname()[1]}"
        with cli.start(
            "run", "--upstream", f"tcp://sink:{port}", "--", "bash", "-c", script, server=static
        ) as job:
            with sink.accept()[0] as connection:
                assert connection.recv(100) == b"done\n"
            assert job.wait().code == 0


def test_fixed_port_serves_until_the_stop(cli: Cli, server: str) -> None:
    with cli.start("proxy", f"files:{(port := free_port())}", server=server) as proxy:
        assert proxy.read_json()["address"] == f"127.0.0.1:{port}"
        with urllib.request.urlopen(f"http://localhost:{port}/", timeout=TIMEOUT_S) as response:
            assert response.status == 200
        assert "already in use" in cli.spawn("proxy", f"files:{port}", server=server).err
        assert proxy.stop().code == 0


def test_program_starts_without_the_registry(cli: Cli) -> None:
    arguments = "run", "--upstream", "URL", "--", "sh", "-c", "kill -USR1 $$"

    result = cli.spawn(*arguments, server=f"127.0.0.1:{free_port()}", env=ENV)

    assert result.code == -signal.SIGUSR1
    assert "Traceback" not in result.err


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("--upstream UNSET", "$UNSET is not set"),
        ("--upstream URL=http://a.waypost", "only the name"),
        ("--upstream a:0 --allow-host http://a", "not a host name"),
        (f"--upstream a:0 --upstream-ca {__file__}", "no certificate"),
    ],
    ids=["unset", "assignment", "host", "ca"],
)
def test_mistake_is_reported_before_the_program_starts(
    cli: Cli, options: str, problem: str
) -> None:
    result = cli.spawn("run", *options.split(), "--", "echo", "started")

    assert (bool(result.code), result.out) == (True, "")
    assert problem in result.err


FAULTY = """
import os
from waypost._cli.main import main
from waypost._apps.proxy.outbound.port import LocalPort
LocalPort.sweep = lambda _: os.path.exists(os.environ["FAULT"]) and 1 / 0
raise SystemExit(main())
"""


def test_failure_of_the_proxy_drains_the_program(cli: Cli, server: str, tmp_path: Path) -> None:
    program = sys.executable, "-m", "http.server", "-b", "127.0.0.1", "0"
    arguments, command = ("run", "front", "--upstream", "URL", "--"), (sys.executable, "-c", FAULTY)
    env = ENV | {"FAULT": str(tmp_path / "fail")}
    with cli.start(*arguments, *program, server=server, env=env, command=command) as process:
        process.wait_for_stderr("registered")
        (tmp_path / "fail").touch()
        result = process.wait()

    assert result.code not in (0, -15), result
    assert all(each in result.err for each in ("ZeroDivisionError", "rained", "proxy has failed"))
