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
from typing import IO, Any, Literal, cast

import msgspec
import pytest

from tests.support.waiting import TIMEOUT_S
from waypost._apps.deploy import connection, requests
from waypost._apps.deploy.connection import Connection, greeting_for
from waypost._apps.deploy.messages import Beginning, Trial
from waypost._apps.deploy.on_machine.machine import Machine
from waypost._apps.deploy.operate import channel
from waypost._apps.deploy.shipping.receiver import Receiver
from waypost.errors import Denied, Invalid, Rejected

GREETING = requests.greeting()
TRIAL = msgspec.msgpack.encode(["trial", ["api"]])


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
    """The input of a process, which reports each write."""

    def __init__(self) -> None:
        super().__init__()
        self.received = queue.SimpleQueue[bytes]()

    def write(self, data: Any, /) -> int:
        self.received.put(data)
        return len(data)


class _BrokenPipe(io.BytesIO):
    def write(self, _: object, /) -> int:
        raise BrokenPipeError

    def read(self, _: int | None = -1, /) -> bytes:
        raise BrokenPipeError


def _frames(*messages: bytes) -> bytes:
    return b"".join(len(message).to_bytes(4) + message for message in messages)


def _serve(machine: _Machine, incoming: IO[bytes], outgoing: IO[bytes]) -> None:
    requests.serve(cast("Receiver", machine), Connection(incoming, outgoing))


def _greet_and_serve(machine: _Machine, incoming: IO[bytes], outgoing: IO[bytes]) -> None:
    outgoing.write(GREETING)
    assert Connection(incoming, outgoing).receive() == GREETING
    _serve(machine, incoming, outgoing)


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
        open(machine_input, "rb", 0) as incoming,
        open(machine_output, "wb", 0) as responses,
        open(command_input, "rb", 0) as stdout,
        open(command_output, "wb", 0) as stdin,
        pytest.MonkeyPatch.context() as patch,
    ):
        thread = threading.Thread(
            target=_greet_and_serve, args=(machine, incoming, responses), daemon=True
        )
        thread.start()
        _replace_process(patch, stdin, stdout)

        with requests.connect(target) as proxy:
            yield proxy
        thread.join(TIMEOUT_S)


def test_arguments_and_results_keep_their_types() -> None:
    machine = _Machine()
    beginning = Beginning(deploy=1, revision=0, staying=("api",), kept=(), folders=())

    with _connected(machine) as proxy:
        assert proxy.trial("api") == Trial("running")
        proxy.begin(beginning)

    assert machine.beginning == beginning


def test_machine_cleans_up_at_the_end_of_the_connection() -> None:
    machine = _Machine()

    with _connected(machine) as proxy:
        proxy.trial("api")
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
    with _connected(_Machine(), target) as proxy:
        with pytest.raises(kind) as raised:
            proxy.trial(name)

        assert raised.value.message == message
        assert proxy.trial("api") == Trial("running")


def test_machine_does_not_respond_to_a_heartbeat() -> None:
    responses = io.BytesIO()

    _serve(_Machine(), io.BytesIO(_frames(b"", TRIAL, b"")), responses)

    response = msgspec.msgpack.encode(requests.Response(Trial("running")))
    assert responses.getvalue() == _frames(response)


def test_each_message_of_the_command_is_a_heartbeat() -> None:
    machine = _Machine()

    _serve(machine, io.BytesIO(_frames(b"", TRIAL, b"")), io.BytesIO())

    assert machine.heartbeats == 3


def test_machine_cleans_up_when_the_network_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "SILENCE_S", 0.001)
    machine = _Machine()
    reading, writing = os.pipe()
    earlier_threads = set(threading.enumerate())

    with open(reading, "rb", 0) as incoming, open(writing, "wb"):
        _serve(machine, incoming, io.BytesIO())

        assert machine.is_closed
        # A thread that still waits for input must not keep the process alive.
        assert all(thread.daemon for thread in set(threading.enumerate()) - earlier_threads)


@pytest.mark.parametrize(
    ("incoming", "responses"), [(_BrokenPipe, io.BytesIO), (io.BytesIO, _BrokenPipe)]
)
def test_machine_cleans_up_when_a_pipe_breaks(
    incoming: type[io.BytesIO], responses: type[io.BytesIO]
) -> None:
    machine = _Machine()

    _serve(machine, incoming(), responses())

    assert machine.is_closed


def test_machine_cleans_up_after_an_unexpected_error() -> None:
    machine = _Machine()

    with pytest.raises(ZeroDivisionError):
        _serve(
            machine, io.BytesIO(_frames(msgspec.msgpack.encode(["trial", ["bug"]]))), io.BytesIO()
        )

    assert machine.is_closed


def test_own_machine_runs_this_python(monkeypatch: pytest.MonkeyPatch) -> None:
    words = _replace_process(monkeypatch, io.BytesIO(), io.BytesIO(GREETING))

    with requests.connect(""):
        assert words == [sys.executable, "-P", "-m", "waypost", "deploy", "--as-machine"]


def test_other_machine_runs_waypost_as_root_through_ssh(monkeypatch: pytest.MonkeyPatch) -> None:
    words = _replace_process(
        monkeypatch, io.BytesIO(), io.BytesIO(b"waypost deploy is how we ship\nWelcome" + GREETING)
    )

    with requests.connect("ann@m2"):
        assert words[:-1] == ["ssh", "-T", "-o", "ServerAliveInterval=10", "--", "ann@m2"]

    shell, option, script = shlex.split(words[-1])
    assert (shell, option) == ("sh", "-c")
    assert "exec sudo -n /usr/local/bin/waypost deploy --as-machine" in script


@pytest.mark.parametrize(
    ("output", "kind", "message"),
    [
        (b"Welcome\n", connection.Lost, "m2: Cannot run 'waypost'"),
        (b"waypost deploy 1.0.0\n", Rejected, "m2: It has another build of Waypost: 1.0.0, "),
        (b"Welcomewaypost deploy 1.0.0\n", Rejected, "m2: It has another build"),
        (greeting_for([("trial", int)]), Rejected, "m2: It has another build"),
    ],
)
def test_machine_without_this_version_is_refused(
    monkeypatch: pytest.MonkeyPatch, output: bytes, kind: type[Exception], message: str
) -> None:
    stdin = _Input()
    _replace_process(monkeypatch, stdin, io.BytesIO(output))

    with pytest.raises(kind, match=message), requests.connect("m2"):
        pass

    assert stdin.closed
    assert stdin.received.empty()


@pytest.mark.parametrize("stdin", [io.BytesIO, _BrokenPipe])
def test_missing_response_means_a_lost_machine(
    monkeypatch: pytest.MonkeyPatch, stdin: type[io.BytesIO]
) -> None:
    _replace_process(monkeypatch, stdin(), io.BytesIO(GREETING))

    with (
        requests.connect("m2") as proxy,
        pytest.raises(connection.Lost, match="m2: The connection has ended"),
    ):
        proxy.trial("api")


def test_command_sends_heartbeats_until_it_disconnects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "_HEARTBEAT_S", 0.001)
    stdin = _Input()
    _replace_process(monkeypatch, stdin, io.BytesIO(GREETING))
    earlier_threads = set(threading.enumerate())

    with requests.connect("m2"):
        assert stdin.received.get(timeout=TIMEOUT_S) == _frames(GREETING)
        assert stdin.received.get(timeout=TIMEOUT_S) == _frames(b"")
        assert stdin.received.get(timeout=TIMEOUT_S) == _frames(b"")
        [heartbeats] = set(threading.enumerate()) - earlier_threads

    heartbeats.join(TIMEOUT_S)
    assert not heartbeats.is_alive()


@pytest.mark.skipif(sys.platform == "win32", reason="A machine runs Linux.")
def test_process_of_a_machine_outlives_its_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = dict[object, object]()

    def start_session() -> None:
        settings["has_session"] = True
        raise PermissionError  # The process may already lead a group.

    def open_stream(descriptor: int, mode: str, closefd: bool) -> io.BytesIO:
        settings[descriptor] = mode, closefd
        return _BrokenPipe()

    with monkeypatch.context() as patch:
        patch.setattr(os, "setsid", start_session)
        patch.setattr(os, "umask", lambda mask: settings.update(umask=mask))
        patch.setattr(signal, "signal", settings.__setitem__)
        patch.setattr(io, "FileIO", open_stream)
        requests.serve_standard_streams()

    assert settings == {
        "has_session": True,
        signal.Signals["SIGHUP"]: signal.SIG_IGN,
        signal.SIGTERM: signal.default_int_handler,
        "umask": 0o022,
        0: ("r", False),
        1: ("w", False),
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

    with pytest.raises(connection.Lost, match=deploy_message), requests.connect("m3"):
        pass

    with pytest.raises(connection.Lost, match=logs_message), channel.open_channel("m3", "logs"):
        pass


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="A machine runs Linux.")
@pytest.mark.parametrize(
    ("subcommand", "answer"), [("deploy", b""), ("deploy", TRIAL + b"\n"), ("logs", _frames(b"x"))]
)
def test_machine_refuses_a_command_of_another_build(subcommand: str, answer: bytes) -> None:
    command = connection.machine_command("", subcommand)

    ended = subprocess.run(
        command, input=answer, capture_output=True, timeout=TIMEOUT_S, check=True
    )

    # Another process must compute the same greeting, and must begin it on a new line.
    greeting = GREETING if subcommand == "deploy" else channel.greeting()
    assert ended.stdout == b"\n" + greeting
    assert b"Both need the same build" in ended.stderr


def _greeting_with(*fields: Any, **options: Any) -> bytes:
    inner = msgspec.defstruct("Inner", fields, **options)
    outer = msgspec.defstruct("Outer", [("items", cast("Any", dict)[str, inner | None])])
    return greeting_for([("survey", outer)])


def test_greeting_changes_with_the_encoding_of_a_nested_message() -> None:
    greetings = [
        _greeting_with(("a", int)),
        _greeting_with(("b", int)),
        _greeting_with(("a", str)),
        _greeting_with(("a", int, 0)),
        _greeting_with(("a", int, 1)),
        _greeting_with(("a", int), ("b", int, 0)),
        _greeting_with(("a", list[int])),
        _greeting_with(("a", list[str])),
        _greeting_with(("a", Literal["x"])),
        _greeting_with(("a", Literal["x", "y"])),
        _greeting_with(("a", int), array_like=True),
        _greeting_with(("a", int), tag=True),
    ]

    assert len(set(greetings)) == len(greetings)
    assert _greeting_with(("b", int), rename={"b": "a"}) == greetings[0]


def test_messages_of_a_unit_keep_their_encoding() -> None:
    """A unit keeps the build that has deployed it, and exchanges no greeting."""
    window = {"type": "WindowSize", "rows": 1, "columns": 2}
    encodings: list[tuple[channel.Message, dict[str, object]]] = [
        (channel.Heartbeat(), {}),
        (channel.Failure("no"), {"text": "no"}),
        (channel.Ready(), {}),
        (
            channel.Start([b"sh"], channel.WindowSize(1, 2), "vt100"),
            {"command": [b"sh"], "window": window, "terminal_type": "vt100"},
        ),
        (channel.Input(b"in"), {"data": b"in"}),
        (channel.InputTaken(), {}),
        (channel.Output(b"out"), {"data": b"out", "is_error": False}),
        (channel.Exit(3), {"code": 3}),
    ]

    for message, fields in encodings:
        wire = io.BytesIO()
        channel.Channel(Connection(wire, wire)).send(message)
        expected = msgspec.msgpack.encode({"type": type(message).__name__, **fields})
        assert wire.getvalue() == _frames(expected)
