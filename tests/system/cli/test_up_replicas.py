"""Tests for the processes of ``waypost up``: their input, their output, their start and stop."""

import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import Cli, Process

PROGRAM = """
import os, signal, socket, sys, time

def stop(number, _frame):
    print("got", signal.Signals(number).name)
    time.sleep(float(sys.argv[1]))
    sys.exit(128 + number)

for number in signal.SIGTERM, signal.SIGUSR1:
    signal.signal(number, stop)
listener = socket.create_server(("127.0.0.1", int(os.environ.get("PORT", 0))))
print("running")
while True:
    listener.accept()[0].close()
"""
"""Like a JVM, it exits with 128 + N after the signal N. Its argument is the time for that."""
Up = Callable[..., Process]


@pytest.fixture
def up(cli: Cli) -> Iterator[Up]:
    """Return a function that writes the file, and starts the command."""
    (cli.directory / "program.py").write_text(PROGRAM)
    cli.env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{cli.env['PATH']}"

    def start(text: str, **options: Any) -> Process:
        (file := cli.directory / "services.toml").write_text(text)
        return stack.enter_context(cli.start("up", str(file), **options))

    with ExitStack() as stack:
        yield start


def _pids(process: Process) -> dict[str, int]:
    return {each["name"]: each["pid"] for each in process.wait_for_event("ready")["replicas"]}


def _wait_until_running(process: Process, count: int) -> None:
    process.wait_for_event("ready")
    process.expect(lambda: process.err.count("| running") == count, "all programs run")


@pytest.mark.parametrize("name", ["TERM", "usr1"])
def test_exit_code_of_the_stop_signal_is_no_crash(up: Up, name: str) -> None:
    table = f'command = "python program.py 0"\nstop_signal = "{name}"'
    process = up(f"[services.a.run]\n{table}\n[services.b.run]\n{table}\n[workers.c]\n{table}")
    _wait_until_running(process, 3)

    os.kill(_pids(process)["a"], signal.SIGTERM)
    process.wait_for_stderr("a was stopped by a signal")
    result = process.stop()

    assert (result.code, result.err.count(f"got SIG{name.upper()}")) == (0, 3), result
    assert "b has stopped." in result.err
    assert "c has stopped." in result.err
    assert "Deregistered, because" not in result.err


def test_each_program_has_its_own_drain(up: Up) -> None:
    process = up("""
        [services.db.run]
        command = "python program.py 0"
        drain = "1s"
        [workers.slow]
        command = "python program.py 8"
        calls = ["db"]
        [workers.stuck]
        command = "python program.py 1000"
        drain = "100ms"
    """)
    _wait_until_running(process, 3)

    err = process.stop().err

    assert err.count("Killing") == 1
    assert "Killing stuck, because it has not stopped within its drain of 0.1s." in err
    assert err.index("stuck was killed") < err.index("slow has stopped") < err.index("db has stop")
