"""Tests for the connection between the command and a machine."""

import io
import os
import queue
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import IO, Any, cast

import pytest

import waypost
from tests.support.waiting import TIMEOUT_S
from waypost._deploy import connection
from waypost._deploy.messages import Beginning, Trial
from waypost._deploy.on_machine.machine import Machine
from waypost._deploy.operate import channel
from waypost.errors import Denied, Invalid, Rejected

GREETING = f"waypost deploy {waypost.__version__}\n".encode()


class _Machine:
    def __init__(self) -> None:
        self.is_closed = False
        self.beginning: Beginning | None = None
        self.heartbeats = 0

    def trial(self, name: str) -> Trial:
        errors = {
            "unknown": Invalid("No such program."),
            "secret": Denied("No grant."),
            "large": OSError("The disk is full"),
            "bug": ZeroDivisionError(),
        }
        if name in errors:
            raise errors[name]
        return Trial("running")

    def begin(self, beginning: Beginning) -> dict[str, str]:
        self.beginning = beginning
        return {}

    def note_heartbeat(self) -> None:
        self.heartbeats += 1

    def close(self) -> None:
        self.is_closed = True


class _Input(io.BytesIO):
    """The input of a process, which receives only the data that is flushed."""

    def __init__(self) -> None:
        super().__init__()
        self.received = queue.SimpleQueue[bytes]()

    def flush(self) -> None:
        self.received.put(self.getvalue())


class _BrokenPipe(io.BytesIO):
    def write(self, _: object, /) -> int:
        raise BrokenPipeError

    def __next__(self) -> bytes:
        raise BrokenPipeError


def _serve(machine: _Machine, requests: IO[bytes], responses: IO[bytes]) -> None:
    connection.serve(cast("Machine", machine), requests, responses)


def _replace_process(
    monkeypatch: pytest.MonkeyPatch, stdin: IO[bytes], stdout: IO[bytes]
) -> list[str]:
    """Give the next process these streams. Return a list that receives its command."""
    words = list[str]()

    @contextmanager
    def start(command: list[str], **_: Any) -> Generator[SimpleNamespace]:
        words.extend(command)
        yield SimpleNamespace(stdin=stdin, stdout=stdout, wait=lambda _: 1, returncode=1)

    monkeypatch.setattr(subprocess, "Popen", start)
    return words


@contextmanager
def _connected(machine: _Machine, target: str = "m2") -> Generator[Machine]:
    """Connect through pipes to a machine that a thread serves."""
    machine_input, command_output = os.pipe()
    command_input, machine_output = os.pipe()
    with (
        open(machine_input, "rb") as requests,
        open(machine_output, "wb") as responses,
        open(command_input, "rb") as stdout,
        open(command_output, "wb") as stdin,
        pytest.MonkeyPatch.context() as patch,
    ):
        thread = threading.Thread(target=_serve, args=(machine, requests, responses), daemon=True)
        thread.start()
        _replace_process(patch, stdin, stdout)

        with connection.connect(target) as remote:
            yield remote
        thread.join(TIMEOUT_S)


def test_arguments_and_results_keep_their_types() -> None:
    machine = _Machine()
    beginning = Beginning(deploy=1, revision=0, staying=("api",), kept=(), folders=())

    with _connected(machine) as remote:
        assert remote.trial("api") == Trial("running")
        remote.begin(beginning)

    assert machine.beginning == beginning


def test_machine_cleans_up_at_the_end_of_the_connection() -> None:
    machine = _Machine()

    with _connected(machine) as remote:
        remote.trial("api")
        assert not machine.is_closed

    assert machine.is_closed


@pytest.mark.parametrize(
    ("target", "name", "kind", "message"),
    [
        ("", "unknown", Invalid, "No such program."),
        ("m2", "unknown", Invalid, "m2: No such program."),
        ("m2", "secret", Rejected, "m2: No grant."),
        ("m2", "large", Rejected, "m2: The disk is full. Repair that, and run the command again."),
    ],
)
def test_error_of_a_machine_is_raised_by_the_command(
    target: str, name: str, kind: type[Invalid | Rejected], message: str
) -> None:
    with _connected(_Machine(), target) as remote:
        with pytest.raises(kind) as raised:
            remote.trial(name)

        assert raised.value.message == message
        assert remote.trial("api") == Trial("running")


def test_machine_does_not_respond_to_a_heartbeat() -> None:
    responses = io.BytesIO()

    _serve(_Machine(), io.BytesIO(b'\n["trial",["api"]]\n\n'), responses)

    greeting, response = responses.getvalue().splitlines(keepends=True)
    assert greeting == GREETING
    assert b'"running"' in response


def test_each_line_of_the_command_is_a_heartbeat() -> None:
    machine = _Machine()

    _serve(machine, io.BytesIO(b'\n["trial",["api"]]\n\n'), io.BytesIO())

    assert machine.heartbeats == 3


def test_machine_cleans_up_when_the_network_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "SILENCE_S", 0.001)
    machine = _Machine()
    reading, writing = os.pipe()
    earlier_threads = set(threading.enumerate())

    with open(reading, "rb", 0) as requests, open(writing, "wb"):
        _serve(machine, requests, io.BytesIO())

        assert machine.is_closed
        # A thread that still waits for input must not keep the process alive.
        assert all(thread.daemon for thread in set(threading.enumerate()) - earlier_threads)


@pytest.mark.parametrize(
    ("requests", "responses"), [(_BrokenPipe, io.BytesIO), (io.BytesIO, _BrokenPipe)]
)
def test_machine_cleans_up_when_a_pipe_breaks(
    requests: type[io.BytesIO], responses: type[io.BytesIO]
) -> None:
    machine = _Machine()

    _serve(machine, requests(), responses())

    assert machine.is_closed


def test_machine_cleans_up_after_an_unexpected_error() -> None:
    machine = _Machine()

    with pytest.raises(ZeroDivisionError):
        _serve(machine, io.BytesIO(b'["trial",["bug"]]\n'), io.BytesIO())

    assert machine.is_closed


def test_own_machine_runs_this_python(monkeypatch: pytest.MonkeyPatch) -> None:
    words = _replace_process(monkeypatch, io.BytesIO(), io.BytesIO(GREETING))

    with connection.connect(""):
        assert words == [sys.executable, "-P", "-m", "waypost", "deploy", "--as-machine"]


def test_other_machine_runs_waypost_as_root_through_ssh(monkeypatch: pytest.MonkeyPatch) -> None:
    words = _replace_process(monkeypatch, io.BytesIO(), io.BytesIO(b"Welcome\n" + GREETING))

    with connection.connect("ann@m2"):
        assert words[:-1] == ["ssh", "-T", "-o", "ServerAliveInterval=10", "--", "ann@m2"]

    shell, option, script = shlex.split(words[-1])
    assert (shell, option) == ("sh", "-c")
    assert "exec sudo -n waypost deploy --as-machine" in script


@pytest.mark.parametrize(
    ("output", "kind", "message"),
    [
        (b"Welcome\n", connection.Lost, "m2: Cannot run 'waypost'"),
        (b"waypost deploy 0.0.0.1\n", Rejected, "m2: It has another version"),
    ],
)
def test_machine_without_this_version_is_refused(
    monkeypatch: pytest.MonkeyPatch, output: bytes, kind: type[Exception], message: str
) -> None:
    stdin = io.BytesIO()
    _replace_process(monkeypatch, stdin, io.BytesIO(output))

    with pytest.raises(kind, match=message), connection.connect("m2"):
        pass

    assert stdin.closed


@pytest.mark.parametrize("stdin", [io.BytesIO, _BrokenPipe])
def test_missing_response_means_a_lost_machine(
    monkeypatch: pytest.MonkeyPatch, stdin: type[io.BytesIO]
) -> None:
    _replace_process(monkeypatch, stdin(), io.BytesIO(GREETING))

    with (
        connection.connect("m2") as remote,
        pytest.raises(connection.Lost, match="m2: The connection has ended"),
    ):
        remote.trial("api")


def test_command_sends_heartbeats_until_it_disconnects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "_HEARTBEAT_S", 0.001)
    stdin = _Input()
    _replace_process(monkeypatch, stdin, io.BytesIO(GREETING))
    earlier_threads = set(threading.enumerate())

    with connection.connect("m2"):
        assert stdin.received.get(timeout=TIMEOUT_S) == b"\n"
        assert stdin.received.get(timeout=TIMEOUT_S) == b"\n\n"
        [heartbeats] = set(threading.enumerate()) - earlier_threads

    heartbeats.join(TIMEOUT_S)
    assert not heartbeats.is_alive()


@pytest.mark.skipif(sys.platform == "win32", reason="A machine runs Linux.")
def test_process_of_a_machine_outlives_its_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = dict[object, object]()

    def start_session() -> None:
        settings["has_session"] = True
        raise PermissionError  # The process may already lead a group.

    def serve(_: Machine, requests: io.FileIO, responses: io.FileIO) -> None:
        settings["streams"] = requests.fileno(), responses.fileno()
        settings["closes_streams"] = requests.closefd or responses.closefd

    with monkeypatch.context() as patch:
        patch.setattr(os, "setsid", start_session)
        patch.setattr(os, "umask", lambda mask: settings.update(umask=mask))
        patch.setattr(signal, "signal", settings.__setitem__)
        patch.setattr(connection, "serve", serve)
        connection.serve_standard_streams()

    assert settings == {
        "has_session": True,
        signal.Signals["SIGHUP"]: signal.SIG_IGN,
        signal.SIGTERM: signal.default_int_handler,
        "umask": 0o022,
        "streams": (0, 1),
        "closes_streams": False,
    }


@pytest.mark.parametrize(
    ("exit_code", "deploy_message", "logs_message"),
    [
        (255, "m3: ssh cannot connect.*--ssh.*'machines'.*--leave-data", r"'ssh m3' works\.$"),
        (1, "m3: Cannot run 'waypost' as root", "m3: Cannot run 'waypost' as root"),
    ],
    ids=["ssh", "sudo"],
)
def test_failure_of_ssh_differs_from_that_of_its_command(
    monkeypatch: pytest.MonkeyPatch, exit_code: int, deploy_message: str, logs_message: str
) -> None:
    monkeypatch.setattr(connection, "_SSH", (sys.executable, "-c", f"exit({exit_code})"))

    with pytest.raises(connection.Lost, match=deploy_message), connection.connect("m3"):
        pass

    with pytest.raises(connection.Lost, match=logs_message), channel.open_channel("m3", "logs"):
        pass
