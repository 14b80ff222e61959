"""Tests for ``waypost lock``, whose command must have ended before the next holder starts."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.nodes import secured_config, server_in_thread
from tests.support.processes import WAYPOST, Cli, Process, is_alive
from tests.support.secured import connection_string_for
from tests.support.terminal import Terminal
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._client.blocking import BlockingRegistry

# Prints the ids of the supervisor, of itself and of a grandchild. All of them survive SIGTERM.
STUBBORN = 'trap "" TERM; ({} sleep 600 & echo $PPID $$ $!; wait) & wait'
IN_OWN_GROUP = STUBBORN.format("")
IN_NEW_SESSION = STUBBORN.format("setsid")

# Forks the supervisor as the command does, and sends it a deadline that has passed.
LATE_START = """
import socket
from waypost._apps.run.deadlines import Deadlines, DeadlineSender
from waypost._apps.run.supervisor import fork_supervisor
from waypost._base.os.boot_clock import boot_clock_s

ours, theirs = socket.socketpair()
supervisor = fork_supervisor(["echo", "started"], {}, None, [ours], Deadlines(theirs))
sender = DeadlineSender(ours)
sender.send(1, boot_clock_s(), boot_clock_s() + 60)
print(sender.finish().name)
"""

type Start = Callable[..., Process]


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """Return a lock name that no other test uses."""
    return f"jobs/{abs(hash(request.node.nodeid))}"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Return the operator's connection string for a secured node."""
    with server_in_thread(secured_config(tmp_path_factory.mktemp("data")), http_port=None) as node:
        yield connection_string_for(node.server)


@pytest.fixture(scope="module")
def holder(server: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return a connection string that permits only the locks of these tests."""
    cli = Cli(tmp_path_factory.mktemp("holder"))
    return allow(cli, server, "holder")


@pytest.fixture
def start(cli: Cli, holder: str, name: str) -> Iterator[Start]:
    """Return a function that runs a shell script under the test's lock."""

    def start(script: str, *options: str, name: str = name, **more: Any) -> Process:
        arguments = "lock", name, *options, "--", "sh", "-c", script
        more = {"server": holder, "own_group": True} | more
        return processes.enter_context(cli.start(*arguments, **more))

    with ExitStack() as processes:
        yield start


def allow(cli: Cli, server: str, identity: str) -> str:
    file = cli.directory / f"{identity}.token"
    result = cli.run("allow", identity, "--keys", "jobs/", "--output", str(file), server=server)
    assert result.code == 0, result
    return f"@{file}"


def pids_of(process: Process) -> list[int]:
    return [int(word) for word in process.read_line().split()]


def test_command_gets_its_token_and_streams(
    start: Start, registry: BlockingRegistry, holder: str, name: str
) -> None:
    script = 'read line; echo "$line $WAYPOST $WAYPOST_LOCK_TOKEN"; exit 7'
    process = start(script, stdin=subprocess.PIPE)
    process.write_line("tea")

    code, out, err = process.wait()

    line, connection, token = out.split()
    assert (code, line, connection, err) == (7, "tea", holder, "")
    with registry.lock(name, wait=0) as lock:
        assert lock.token > int(token) > 0


def test_waiter_names_the_holder_and_runs_after_its_graceful_stop(start: Start) -> None:
    script = (
        'trap "echo stopping; read line; exit 3" TERM; echo ready; while :; do sleep 0.05; done'
    )
    first = start(script, stdin=subprocess.PIPE)
    first.wait_for_stdout("ready")
    first.send_signal(signal.SIGTERM)
    first.wait_for_stdout("stopping")

    second = start("echo second")
    second.wait_for_stderr("Waiting for the lock")
    busy = start("echo third", "--wait", "0").wait()
    assert (busy.code, busy.out, second.out) == (75, "", "")

    assert first.wait().code == 3
    code, out, err = second.wait()
    assert (code, out, err.count("\n")) == (0, "second\n", 1)
    assert "sh" in err
    assert socket.gethostname() in err


def test_signal_during_the_wait_leaves_the_queue(
    start: Start, registry: BlockingRegistry, name: str
) -> None:
    with registry.lock(name):
        waiter = start("echo started")
        waiter.wait_for_stderr("Waiting for the lock")
        waiter.send_signal(signal.SIGTERM)
        assert waiter.wait()[:2] == (-signal.SIGTERM, "")

    with registry.lock(name, wait=0) as lock:
        assert lock.token


def test_lock_is_held_until_background_processes_have_ended(
    start: Start, registry: BlockingRegistry, name: str, tmp_path: Path
) -> None:
    # The background process takes a while to stop, and tells the shell when its trap is set.
    os.mkfifo(tmp_path / "ready")
    background = 'trap "sleep 0.3; exit" TERM; : > ready; while :; do sleep 0.05; done'
    process = start(f"({background}) & cat ready; echo $!", cwd=tmp_path)
    (pid,) = pids_of(process)

    with registry.lock(name, wait=TIMEOUT_S):
        assert not is_alive(pid)
    assert process.wait().code == 0


def test_lost_lock_fails_a_command_that_exits_cleanly(cli: Cli, server: str, start: Start) -> None:
    script = 'trap "echo stopped; exit 0" TERM; echo ready; while :; do sleep 0.05; done'
    process = start(script, "--ttl", "5", server=allow(cli, server, "revoked"))
    process.read_line()

    assert cli.run("revoke", "revoked", "--yes", server=server).code == 0

    code, out, err = process.wait()
    assert (code, out) == (76, "stopped\n")
    assert "no longer held" in err


def test_tree_ends_before_the_lease_without_help_from_the_wrapper(
    start: Start, registry: BlockingRegistry, name: str
) -> None:
    # The cases run together, because each takes a whole lease.
    numbers = signal.SIGSTOP, signal.SIGTSTP, signal.SIGKILL
    wrappers = {
        each: start(IN_NEW_SESSION, "--ttl", "5", name=f"{name}/{each}") for each in numbers
    }
    trees = dict[int, list[int]]()
    for number, wrapper in wrappers.items():
        _, *trees[number] = pids_of(wrapper)
        os.killpg(wrapper.pid, number)

    for number, tree in trees.items():
        with registry.lock(f"{name}/{number}", wait=TIMEOUT_S):
            assert not any(map(is_alive, tree)), number

    for number in signal.SIGSTOP, signal.SIGTSTP:
        wrappers[number].resume()
        code, _, err = wrappers[number].wait()
        assert (code, "no longer held" in err, "Traceback" in err) == (76, True, False), err


def test_killed_supervisor_takes_the_tree_with_it(
    start: Start, registry: BlockingRegistry, name: str
) -> None:
    process = start(IN_NEW_SESSION)
    supervisor, *tree = pids_of(process)

    os.kill(supervisor, signal.SIGKILL)

    with registry.lock(name, wait=TIMEOUT_S):
        assert not any(map(is_alive, tree))
    code, _, err = process.wait()
    assert (code, "supervisor" in err) == (-signal.SIGKILL, True)


def test_group_of_the_command_ends_if_wrapper_and_supervisor_are_killed(start: Start) -> None:
    process = start(IN_OWN_GROUP)
    supervisor, *tree = pids_of(process)
    name_file = Path(f"/proc/{supervisor}/comm")
    poll_until(lambda: "waypost-superv" in name_file.read_text(), "the supervision has begun")

    process.pause()
    os.kill(supervisor, signal.SIGKILL)
    process.kill()

    poll_until(lambda: not any(map(is_alive, tree)), "the command has ended")
    assert process.wait().code == -signal.SIGKILL


def test_command_does_not_start_after_its_deadline(cli: Cli) -> None:
    result = cli.spawn("-c", LATE_START, command=[sys.executable])

    assert result == (0, "TOO_LATE\n", "")


def test_command_reads_the_terminal_and_survives_ctrl_z(cli: Cli, holder: str, name: str) -> None:
    script = 'read line; echo "got $line"; read line; echo "got $line"'
    lock = *WAYPOST, "lock", name, "--", "sh", "-c", script
    job = '"$@"; echo suspended; fg > /dev/null; echo "code $?"'
    shell = "sh", "-c", 'exec bash -mc "$@" 2>&1', "sh", job, "bash"  # Job control uses stderr.
    with Terminal([*shell, *lock], cli.env_for(holder)) as terminal:
        terminal.type("tea\n")
        terminal.wait_for_stdout("got tea")
        terminal.type("\x1a")
        terminal.wait_for_stdout("suspended")
        terminal.type("cake\n")
        terminal.wait_for_stdout("code 0")

        assert "got cake" in terminal.out


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        ("jobs/a -- no-such-program", 127, "command not found"),
        (f"jobs/a -- {os.devnull}", 126, "not executable"),
        ("jobs/a echo started", 64, "after --"),
        ("jobs/a echo -n started", 64, "after --"),
        ("jobs/a --ttl 1s -- echo started", 64, "TTL"),
        ("other/a -- echo started", 4, "other/a"),
    ],
)
def test_mistake_starts_nothing(
    cli: Cli, holder: str, arguments: str, code: int, text: str
) -> None:
    result = cli.spawn("lock", *arguments.split(), server=holder)

    assert (result.code, result.out, text in result.err) == (code, "", True), result
