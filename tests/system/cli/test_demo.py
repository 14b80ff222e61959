import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.system.cli.programs import Running, Terminal, World, eventually, relatives
from waypost._cli.demo.apis_scenario import ClientObservations, missing_clients
from waypost._cli.demo.ledger import find_violations
from waypost._cli.demo.processes import DemoProcess
from waypost._cli.demo.screen import DemoScreen

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="looks into /proc")


@pytest.fixture
def world(tmp_path: Path) -> World:
    world = World(tmp_path)
    world.env["TMPDIR"] = str(tmp_path)
    return world


def wait_for_line(demo: Running, text: str) -> str:
    while text not in (line := demo.text_line()):
        pass
    return line


@pytest.mark.parametrize(
    ("arguments", "measured"),
    [
        (["demo"], "Time until the faulty version was rolled back"),
        pytest.param(
            ["demo", "cluster"],
            "Write pause when switching from raft to paxos",
            marks=pytest.mark.prove,
        ),
        pytest.param(["demo", "apis"], "Drain: fastest and slowest API", marks=pytest.mark.prove),
    ],
)
def test_every_check_of_the_demo_holds_and_it_leaves_nothing_behind(
    world: World, tmp_path: Path, arguments: list[str], measured: str
) -> None:
    world.env |= {"http_proxy": "http://127.0.0.1:1", "ALL_PROXY": "http://127.0.0.1:1"}

    done = world.spawn(*arguments, timeout=100)

    assert done.code == 0, done.out
    assert done.err == ""
    assert "\x1b" not in done.out
    assert "FAILED" not in done.out
    held = re.search(r"(\d+) of (\d+) checks passed", done.out)
    assert held is not None
    assert held[1] == held[2]
    assert int(held[1]) >= 10
    assert measured in done.out
    assert relatives(world) == {}
    assert list(tmp_path.glob("waypost-demo-*")) == []


def test_on_a_terminal_the_shares_move_and_an_interrupted_demo_leaves_nothing_behind(
    world: World, tmp_path: Path
) -> None:
    def look(terminal: Terminal) -> None:
        terminal.wait_for("━━━━")
        assert len(relatives(world)) >= 3
        terminal.process.send_signal(signal.SIGINT)

    ended = world.on_a_terminal("demo", then=look)

    assert ended.code == 130
    assert "Traceback" not in ended.err
    assert relatives(world) == {}
    assert list(tmp_path.glob("waypost-demo-*")) == []


@pytest.mark.parametrize(
    ("arguments", "line", "number"),
    [
        (["demo"], "hello-", signal.SIGTERM),
        pytest.param(["demo", "apis"], "3. ", signal.SIGINT, marks=pytest.mark.prove),
        pytest.param(["demo", "apis"], "3. ", signal.SIGTERM, marks=pytest.mark.prove),
    ],
)
def test_a_demo_that_is_told_to_end_leaves_nothing_behind(
    world: World, tmp_path: Path, arguments: list[str], line: str, number: int
) -> None:
    with world.running(*arguments) as demo:
        wait_for_line(demo, line)
        assert len(relatives(world)) >= 3
        demo.send(number)
        ended = demo.finish()

    assert ended.code == 130
    assert "Traceback" not in ended.err
    assert relatives(world) == {}
    assert list(tmp_path.glob("waypost-demo-*")) == []


@pytest.mark.prove
def test_a_demo_of_a_cluster_that_loses_its_majority_does_not_pass(world: World) -> None:
    with world.running("demo", "cluster") as demo:
        wait_for_line(demo, "two providers")
        members = [pid for pid, command in relatives(world).items() if " serve " in command]
        demo.send(signal.SIGSTOP)  # it ends the others as soon as it sees that one has died
        for pid in sorted(members)[:2]:
            os.kill(pid, signal.SIGKILL)
        demo.send(signal.SIGCONT)
        ended = demo.finish(90)

    assert ended.code == 5
    assert "The demo stopped" in ended.err
    assert relatives(world) == {}


@pytest.mark.prove
def test_a_demo_of_the_apis_does_not_pass_when_one_of_them_does_not_see_a_change(
    world: World,
) -> None:
    with world.running("demo", "apis") as demo:
        wait_for_line(demo, "6. Kill by-native")
        (client,) = [pid for pid, what in relatives(world).items() if "api_clients dns " in what]
        wait_for_line(demo, "7. Restart by-native")
        os.kill(client, signal.SIGKILL)
        ended = demo.finish(60)

    assert ended.code == 5, ended
    assert (
        "FAILED  Every API returns all three providers (after 15 s, DNS returns by-consul)"
        in ended.out
    )
    assert relatives(world) == {}


@pytest.mark.prove
def test_a_demo_of_the_apis_stops_when_its_registry_does(world: World) -> None:
    with world.running("demo", "apis") as demo:
        wait_for_line(demo, "4. Pass the health check")
        (registry,) = [pid for pid, what in relatives(world).items() if " serve " in what]
        wait_for_line(demo, "5. Drain by-eureka")
        os.kill(registry, signal.SIGKILL)
        ended = demo.finish(90)

    assert ended.code == 5, ended
    assert "FAILED" in ended.out or "The demo stopped" in ended.err
    assert relatives(world) == {}


def test_client_view_is_timed_from_the_change_and_only_while_current() -> None:
    output = '{"sees": ["h:1"]}\n{"sees": ["h:2"]}\n{"sees": ["h:1", "h:2"]}\n'
    process = subprocess.Popen(
        [sys.executable, "-c", f"print({output!r}, end='')"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    with process:
        client = DemoProcess("client", process)
        client.ready = {"sees": []}
        began = time.monotonic()
        seen = ClientObservations(client, {"h:1": "one", "h:2": "two"})
        eventually(lambda: len(seen.now) == 2, "for all that it says")

    at = seen.first(frozenset({"one", "two"}), began)
    assert at is not None
    assert at > began
    assert seen.first(frozenset({"one", "two"}), at + 1) == at + 1
    assert seen.first(frozenset({"one"}), began) is None
    assert seen.first(frozenset(), began) is None


def test_a_client_that_is_not_installed_is_asked_for_once() -> None:
    assert missing_clients() == ""
    packages = {"click": "click", "no-such-client": "'it[all]'", "nor-this-one": "'it[all]'"}
    assert missing_clients(packages) == "'it[all]'"


def test_a_watcher_that_is_told_twice_or_not_at_all_is_found_out() -> None:
    acknowledged = {"a", "b", "c"}

    assert find_violations([(1, "a"), (2, "b"), (3, "c")], acknowledged) == ""
    assert find_violations([(1, "a"), (2, "b"), (2, "b"), (3, "c")], acknowledged) == "1 repeated"
    assert find_violations([(1, "a"), (3, "c")], acknowledged) == "1 missing"
    assert find_violations([(2, "b"), (1, "a"), (3, "c")], acknowledged) == "out of order"


@pytest.mark.prove
def test_a_demo_that_goes_wrong_says_so_and_does_not_pass(world: World) -> None:
    with world.running("demo") as demo:
        wait_for_line(demo, "hello-")
        eventually(lambda: len(relatives(world)) >= 4, "for both providers")
        (registry,) = [pid for pid, command in relatives(world).items() if " serve " in command]
        os.kill(registry, signal.SIGKILL)
        ended = demo.finish(60)

    assert ended.code == 5
    assert "FAILED" in ended.out or "The demo stopped" in ended.err
    assert relatives(world) == {}


def test_a_check_that_does_not_hold_is_remembered(capsys: pytest.CaptureFixture[str]) -> None:
    screen = DemoScreen()
    screen.check("the sky is blue", True)
    screen.check("the moon is near", False, "measured 384400 km")
    screen.end(1.0, "and so on")

    shown = capsys.readouterr().out
    assert screen.broken == ["the moon is near (measured 384400 km)"]
    assert "ok  the sky is blue" in shown
    assert "1 of 2 checks passed" in shown
