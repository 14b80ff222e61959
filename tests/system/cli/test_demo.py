"""Tests for ``waypost demo``."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from examples.apis.scenario import ClientObservations
from tests.support.processes import WAYPOST, Cli, is_alive, run_process
from tests.support.terminal import start_on_terminal
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._cli.demo.cluster_scenario import find_violations
from waypost._cli.demo.processes import DemoProcess
from waypost._cli.demo.screen import DemoScreen

APIS_DEMO = [sys.executable, "-m", "examples.apis"]
NEEDS_APIS = pytest.mark.needs("consul", "eureka", "nacos", "xds")
DEMO_TIMEOUT_S = 4 * TIMEOUT_S
"""A demo has a dozen steps, most of which start a process."""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    cli = Cli(tmp_path)
    cli.env["TMPDIR"] = cli.env["DEMO_TEST"] = str(tmp_path)
    cli.env.pop("WAYPOST_SERVE_WITH", None)  # A demo must enable its APIs itself.
    return cli


def demo_processes(cli: Cli) -> dict[int, str]:
    """Return the command line of every process that has inherited the test's environment."""
    mark = f"DEMO_TEST={cli.env['DEMO_TEST']}\0".encode()
    commands: dict[int, str] = {}
    for process in Path("/proc").iterdir():
        if process.name.isdigit() and is_alive(int(process.name)):
            with contextlib.suppress(OSError):  # The process has just exited.
                if mark in (process / "environ").read_bytes():
                    command = (process / "cmdline").read_bytes().replace(b"\0", b" ")
                    commands[int(process.name)] = command.decode()
    return commands


@pytest.mark.parametrize(
    ("command", "measured"),
    [
        ([*WAYPOST, "demo"], "Time until the faulty version was rolled back"),
        pytest.param(
            [*WAYPOST, "demo", "cluster"],
            "Write pause when switching from raft to paxos",
            marks=pytest.mark.prove,
        ),
        pytest.param(APIS_DEMO, "Drain: fastest and slowest API", marks=NEEDS_APIS),
    ],
    ids=["default", "cluster", "apis"],
)
def test_demo_passes_and_cleans_up(
    cli: Cli, tmp_path: Path, command: list[str], measured: str
) -> None:
    cli.env |= {"http_proxy": "http://127.0.0.1:1", "ALL_PROXY": "http://127.0.0.1:1"}

    result = run_process(command, env=cli.env, timeout_s=DEMO_TIMEOUT_S)

    assert result.code == 0, result.out
    assert result.err == ""
    assert "\x1b" not in result.out
    assert "FAILED" not in result.out
    summary = re.search(r"(\d+) of (\d+) checks passed", result.out)
    assert summary is not None
    assert summary[1] == summary[2]
    assert int(summary[1]) >= 10
    assert measured in result.out
    assert list(Path(cli.env["XDG_CACHE_HOME"]).glob("waypost/*")) == []
    assert demo_processes(cli) == {}
    assert list(tmp_path.glob("waypost-demo-*")) == []


def test_interrupted_demo_on_a_terminal_cleans_up(cli: Cli, tmp_path: Path) -> None:
    with start_on_terminal(cli, "demo") as terminal:
        terminal.wait_for_stdout("━━━━")
        assert len(demo_processes(cli)) >= 3
        terminal.send_signal(signal.SIGINT)
        result = terminal.wait()

    assert result.code == 130
    assert "Traceback" not in result.err
    assert demo_processes(cli) == {}
    assert list(tmp_path.glob("waypost-demo-*")) == []


@pytest.mark.parametrize(
    ("command", "line", "number"),
    [
        ([*WAYPOST, "demo"], "hello-", signal.SIGTERM),
        pytest.param(APIS_DEMO, "3. ", signal.SIGINT, marks=pytest.mark.prove),
        pytest.param(APIS_DEMO, "3. ", signal.SIGTERM, marks=pytest.mark.prove),
    ],
)
def test_signaled_demo_cleans_up(
    cli: Cli, tmp_path: Path, command: list[str], line: str, number: int
) -> None:
    with cli.start(command=command) as demo:
        demo.wait_for_stdout(line)
        assert len(demo_processes(cli)) >= 3
        demo.send_signal(number)
        result = demo.wait(DEMO_TIMEOUT_S)

    assert result.code == 130
    assert "Traceback" not in result.err
    assert demo_processes(cli) == {}
    assert list(tmp_path.glob("waypost-demo-*")) == []


@pytest.mark.prove
def test_cluster_demo_fails_without_a_majority(cli: Cli) -> None:
    with cli.start("demo", "cluster") as demo:
        demo.wait_for_stdout("two providers")
        members = [pid for pid, command in demo_processes(cli).items() if " serve " in command]
        demo.send_signal(signal.SIGSTOP)  # Otherwise, it would stop after the first kill.
        for pid in sorted(members)[:2]:
            os.kill(pid, signal.SIGKILL)
        demo.send_signal(signal.SIGCONT)
        result = demo.wait(DEMO_TIMEOUT_S)

    assert result.code == 5
    assert "The demo stopped" in result.err
    assert demo_processes(cli) == {}


@pytest.mark.prove
@NEEDS_APIS
def test_apis_demo_fails_if_a_client_misses_a_change(
    cli: Cli,
) -> None:
    with cli.start(command=APIS_DEMO) as demo:
        demo.wait_for_stdout("6. Kill by-native")
        (client,) = [
            pid for pid, command in demo_processes(cli).items() if "apis.clients dns " in command
        ]
        demo.wait_for_stdout("7. Restart by-native")
        os.kill(client, signal.SIGKILL)
        result = demo.wait(DEMO_TIMEOUT_S)

    assert result.code == 5, result
    assert (
        "FAILED  Every API returns all three providers (after 15 s, DNS returns by-consul)"
        in result.out
    )
    assert demo_processes(cli) == {}


@pytest.mark.prove
@NEEDS_APIS
def test_apis_demo_fails_if_its_registry_dies(cli: Cli) -> None:
    with cli.start(command=APIS_DEMO) as demo:
        demo.wait_for_stdout("4. Pass the health check")
        (registry,) = [pid for pid, command in demo_processes(cli).items() if " serve " in command]
        demo.wait_for_stdout("5. Drain by-eureka")
        os.kill(registry, signal.SIGKILL)
        result = demo.wait(DEMO_TIMEOUT_S)

    assert result.code == 5, result
    assert "FAILED" in result.out or "The demo stopped" in result.err
    assert demo_processes(cli) == {}


def test_client_view_is_timed_from_the_change() -> None:
    output = '{"sees": ["h:1"]}\n{"sees": ["h:2"]}\n{"sees": ["h:1", "h:2"]}\n'
    command = [sys.executable, "-c", f"print({output!r}, end='')"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        client = DemoProcess("client", process)
        client.ready = {"sees": []}
        began = time.monotonic()
        observed = ClientObservations(client, {"h:1": "one", "h:2": "two"})
        poll_until(lambda: len(observed.now) == 2, "the client has reported both instances")

    at = observed.first(frozenset({"one", "two"}), began)
    assert at is not None
    assert at > began
    assert observed.first(frozenset({"one", "two"}), at + 1) == at + 1
    assert observed.first(frozenset({"one"}), began) is None
    assert observed.first(frozenset(), began) is None


def test_ledger_finds_repeated_missing_and_reordered_changes() -> None:
    acknowledged = {"a", "b", "c"}

    assert find_violations([(1, "a"), (2, "b"), (3, "c")], acknowledged) == ""
    assert find_violations([(1, "a"), (2, "b"), (2, "b"), (3, "c")], acknowledged) == "1 repeated"
    assert find_violations([(1, "a"), (3, "c")], acknowledged) == "1 missing"
    assert find_violations([(2, "b"), (1, "a"), (3, "c")], acknowledged) == "out of order"


@pytest.mark.prove
def test_demo_fails_if_its_registry_dies(cli: Cli) -> None:
    with cli.start("demo") as demo:
        demo.wait_for_stdout("hello-")
        poll_until(lambda: len(demo_processes(cli)) >= 4, "both providers run")
        (registry,) = [pid for pid, command in demo_processes(cli).items() if " serve " in command]
        os.kill(registry, signal.SIGKILL)
        result = demo.wait(DEMO_TIMEOUT_S)

    assert result.code == 5
    assert "FAILED" in result.out or "The demo stopped" in result.err
    assert demo_processes(cli) == {}


def test_screen_records_a_failed_check(capsys: pytest.CaptureFixture[str]) -> None:
    screen = DemoScreen()
    screen.check("the sky is blue", True)
    screen.check("the moon is near", False, "measured 384400 km")
    screen.end(1.0, "next steps")

    shown = capsys.readouterr().out
    assert screen.broken == ["the moon is near (measured 384400 km)"]
    assert "ok  the sky is blue" in shown
    assert "1 of 2 checks passed" in shown
