"""Start, read, signal and stop child processes, ``waypost`` commands and nodes.

``tests/system/platforms`` uses this module on macOS and Windows, so it may import only the
dependency group ``laptop`` and modules that all three systems have.
"""

import contextlib
import io
import json
import logging
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple, Self

import pytest

from tests.support.extensions import enabled_apis
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._cli import main

WAYPOST = (sys.executable, "-m", "waypost")
FREE_API_PORTS = ("--http-port", "0", "--dns-port", "0")
FREE_PORTS = ("--port", "0", *FREE_API_PORTS)
ANSI = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_SHOWN_MAX = 4_000
"""A failure shows this many characters from the end of each stream, which is about one screen."""


class Result(NamedTuple):
    """The exit code and the output of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The only line of stdout, decoded."""
        (line,) = self.out.splitlines()
        return json.loads(line)

    @property
    def error(self) -> Any:
        """The error that the only line of stderr contains."""
        (line,) = self.err.splitlines()
        return json.loads(line)["error"]


class Process:
    """A running child process. Leaving its ``with`` block kills it.

    Threads collect stdout and stderr, so a full pipe never blocks the child.
    """

    def __init__(
        self,
        command: Sequence[str | Path],
        *,
        log: Path | None = None,
        own_group: bool = False,
        **options: Any,
    ) -> None:
        """Start the process.

        Args:
            command: The program and its arguments.
            log: A file to which the output is also appended.
            own_group: Start a process group, so that ``kill`` also ends the descendants.
            **options: Arguments of ``subprocess.Popen``, such as ``env`` and ``cwd``. A stream
                that is redirected here is not collected. ``write_line`` needs ``stdin=PIPE``.
        """
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}
        options = streams | {"stderr": subprocess.PIPE} | options
        if own_group:
            options["process_group"] = 0
        if log is not None:
            log.touch()
        self._popen = subprocess.Popen(command, **options)
        self.pid = self._popen.pid
        self._log, self._has_group = log, own_group
        self._out, self._err = bytearray(), bytearray()
        self._consumed = 0
        self._readers: list[threading.Thread] = []
        for stream, buffer in ((self._popen.stdout, self._out), (self._popen.stderr, self._err)):
            if stream is not None:
                self._collect(stream, buffer)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def __repr__(self) -> str:
        return (
            f"<Process {self._popen.args} with exit code {self._popen.poll()}>\n"
            f"--- stdout\n{self.out[-_SHOWN_MAX:]}\n--- stderr\n{self.err[-_SHOWN_MAX:]}"
        )

    @property
    def is_running(self) -> bool:
        return self._popen.poll() is None

    @property
    def out(self) -> str:
        """Everything that the process has written to stdout so far."""
        return self._decode(self._out)

    @property
    def err(self) -> str:
        """Everything that the process has written to stderr so far."""
        return self._decode(self._err)

    def expect[T](
        self, condition: Callable[[], T], description: str, *, timeout_s: float = TIMEOUT_S
    ) -> T:
        """Return the first true result of a function. Fail with the output if the process exits."""

        def check() -> T:
            has_ended = not self.is_running and not self._is_collecting()
            result = condition()
            assert result or not has_ended, f"The process exited before {description}: {self}"
            return result

        return poll_until(check, lambda: f"{description}: {self}", timeout_s=timeout_s)

    def read_line(self, timeout_s: float = TIMEOUT_S) -> str:
        """Wait for the next line of stdout, and consume it."""
        end = self.expect(
            lambda: self._out.find(b"\n", self._consumed) + 1,
            "it prints a line",
            timeout_s=timeout_s,
        )
        line, self._consumed = self._out[self._consumed : end], end
        return self._decode(line).removesuffix("\n")

    def read_json(self) -> Any:
        """Wait for the next line of stdout, consume it and decode it."""
        return json.loads(self.read_line())

    def wait_for_event(self, name: str) -> Any:
        """Return the first JSON line of stdout with this ``event``, without consuming it."""

        def find() -> Any:
            events = map(json.loads, self.out.split("\n")[:-1])
            return next((event for event in events if event["event"] == name), None)

        return self.expect(find, f"it prints the event {name!r}")

    def wait_for_stdout(self, text: str) -> None:
        self.expect(lambda: text in self.out, f"stdout contains {text!r}")

    def wait_for_stderr(self, text: str) -> None:
        self.expect(lambda: text in self.err, f"stderr contains {text!r}")

    def write_line(self, line: str) -> None:
        assert self._popen.stdin is not None, "Start the process with stdin=subprocess.PIPE."
        os.write(self._popen.stdin.fileno(), f"{line}\n".encode())

    def send_signal(self, number: int) -> None:
        self._popen.send_signal(number)

    def pause(self) -> None:
        pause_process(self.pid)

    def resume(self) -> None:
        resume_process(self.pid)

    def wait(self, timeout_s: float = TIMEOUT_S) -> Result:
        """Wait for the exit and the end of the output. The result omits the consumed lines."""
        self._close_stdin()
        poll_until(
            lambda: not self.is_running and not self._is_collecting(),
            lambda: f"the process exits and its output ends: {self}",
            timeout_s=timeout_s,
        )
        return Result(self._popen.returncode, self._decode(self._out[self._consumed :]), self.err)

    def stop(self) -> Result:
        """Send SIGTERM, and wait for the exit."""
        self._popen.terminate()
        return self.wait()

    def kill(self) -> None:
        """Send SIGKILL unless the process has exited, and reap it."""
        if self._has_group:
            self._has_group = False  # A later call could hit another group with the same id.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        self._popen.kill()
        self._popen.wait()
        self._close_stdin()

    def _close_stdin(self) -> None:
        if self._popen.stdin is not None:
            self._popen.stdin.close()

    def _collect(self, stream: IO[bytes], buffer: bytearray) -> None:
        def read() -> None:
            # A terminal reports its end as an OSError.
            with stream, contextlib.suppress(OSError):
                while data := os.read(stream.fileno(), 1 << 16):
                    if self._log is not None:
                        with self._log.open("ab") as log:
                            log.write(data)
                    buffer.extend(data)

        self._readers.append(threading.Thread(target=read, daemon=True))
        self._readers[-1].start()

    def _is_collecting(self) -> bool:
        return any(reader.is_alive() for reader in self._readers)

    def _decode(self, data: bytearray) -> str:
        return bytes(data).decode(errors="replace").replace("\r\n", "\n")


def run_process(
    command: Sequence[str | Path], *, timeout_s: float = TIMEOUT_S, **options: Any
) -> Result:
    """Run a command to its end. The options are those of ``Process``."""
    with Process(command, **options) as process:
        return process.wait(timeout_s)


def pause_process(pid: int) -> None:
    """Stop a child, and wait until all its threads have stopped.

    SIGSTOP is asynchronous, so on a busy machine other threads may still serve a request.
    """
    os.kill(pid, signal.SIGSTOP)
    state = os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    assert state is not None
    assert state.si_code == os.CLD_STOPPED, "The process has exited."


def resume_process(pid: int) -> None:
    os.kill(pid, signal.SIGCONT)


def is_alive(pid: int) -> bool:
    """Return True if a process exists and is not a zombie. This needs Linux."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    return stat.rpartition(")")[2].split()[0] != "Z"


class NodeProcess:
    """A ``waypost serve`` that can be restarted on its native port.

    A ``with`` block starts the node, waits until it is ready, and kills it at the end.
    """

    process: Process
    """The process of the latest start."""

    def __init__(
        self,
        *options: str,
        name: str = "",
        directory: Path | None = None,
        address: str = "",
        at: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Describe a node without starting it.

        Args:
            *options: More options of ``waypost serve``. They override the free HTTP and DNS ports.
            name: The value of ``--name``.
            directory: The data directory. Without one, the node keeps its data in memory.
            address: The native address. The default is a reserved port on loopback.
            at: A prefix of the command, such as ``Network.at(machine)``.
            environment: Additional environment variables.
        """
        self.name, self.directory = name, directory
        self.address = address or f"127.0.0.1:{free_port()}"
        self.environment = dict(environment or {})
        """Additional environment variables for the next start."""
        self.log = directory and directory.with_name(f"{directory.name}.log")
        """The file with the output of all starts, if the node has a data directory."""
        self.ready: dict[str, Any] = {}
        """The ready event of the latest start, which has the address of each API."""
        port = self.address.rpartition(":")[2]
        self._command = [*at, *WAYPOST, "serve", "--port", port, *FREE_API_PORTS]
        self._command += ["--name", name] if name else []
        self._command += ["--data-dir", str(directory)] if directory else []
        self._command += options

    def __enter__(self) -> Self:
        try:
            return self.start()
        except BaseException:
            self.kill()
            raise

    def __exit__(self, *_: object) -> None:
        self.kill()

    @property
    def http(self) -> str:
        return self.ready["http"]

    @property
    def dns(self) -> str:
        return self.ready["dns"]

    @property
    def xds(self) -> str:
        return self.ready["xds"]

    @property
    def is_running(self) -> bool:
        return hasattr(self, "process") and self.process.is_running

    def start(self) -> Self:
        """Start the node, and wait until it is ready."""
        self.begin()
        self.wait_ready()
        return self

    def begin(self) -> None:
        """Start the node without waiting, because a new member needs the others to get ready."""
        assert not self.is_running, f"The node at {self.address} is already running."
        has_storage = "WAYPOST_SERVE_DATA_DIR" in self.environment or any(
            each.startswith(("--data-dir", "--etcd")) for each in self._command
        )
        command = self._command if has_storage else [*self._command, "--in-memory"]
        self.process = Process(command, env=os.environ | self.environment, log=self.log)

    def wait_ready(self) -> None:
        self.ready = self.process.read_json()
        port = self.address.rpartition(":")[2]
        assert self.ready["native"].endswith(f":{port}"), self.ready

    def stop(self) -> Result:
        """Send SIGTERM, and wait for the exit."""
        return self.process.stop()

    def kill(self) -> None:
        """Send SIGKILL if the node is running."""
        if self.is_running:
            self.process.kill()

    def wipe(self) -> None:
        """Delete the data directory."""
        assert self.directory is not None
        shutil.rmtree(self.directory)


class Capture(io.TextIOWrapper):
    """A replacement for stdout or stderr."""

    def __init__(self, *, is_terminal: bool = False) -> None:
        self._bytes = io.BytesIO()
        super().__init__(self._bytes, encoding="utf-8", write_through=True)
        self._is_terminal = is_terminal

    def isatty(self) -> bool:
        return self._is_terminal

    @property
    def text(self) -> str:
        """The output without colors."""
        return ANSI.sub("", self._bytes.getvalue().decode())


class Cli:
    """Runs ``waypost`` commands with a private cache. ``server`` is the value of ``$WAYPOST``.

    ``run`` and ``show`` call the command in this process, which saves half a second of imports.
    Tests of signals, streaming and forks need ``spawn`` or ``start``.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.env = {name: text for name, text in os.environ.items() if name[:7] != "WAYPOST"}
        if apis := enabled_apis():
            self.env["WAYPOST_SERVE_WITH"] = ",".join(apis)
        self.env |= {"XDG_CACHE_HOME": str(directory / "cache"), "COLUMNS": "140", "TERM": "xterm"}

    def env_for(self, server: str | None) -> dict[str, str]:
        return self.env if server is None else self.env | {"WAYPOST": server}

    def run(self, *arguments: str, server: str | None = None) -> Result:
        """Run a command in this process, as if its stdout were a pipe."""
        return self._call(arguments, server, Capture())

    def show(self, *arguments: str, server: str | None = None) -> Result:
        """Run a command in this process, as if its stdout were a terminal."""
        return self._call(arguments, server, Capture(is_terminal=True))

    def spawn(self, *arguments: str, server: str | None = None, **options: Any) -> Result:
        """Run a command to its end in a child process. The options are those of ``start``."""
        with self.start(*arguments, server=server, **options) as process:
            return process.wait()

    def start(
        self,
        *arguments: str,
        server: str | None = None,
        env: Mapping[str, str] | None = None,
        command: Sequence[str] = WAYPOST,
        **options: Any,
    ) -> Process:
        """Start a command in the background. The other options are those of ``Process``."""
        return Process(
            [*command, *arguments], env={**self.env_for(server), **(env or {})}, **options
        )

    def serve(self, *options: str) -> NodeProcess:
        """Return a node on free ports, for use in a ``with`` statement."""
        return NodeProcess(*options, environment=self.env)

    def _call(self, arguments: Sequence[str], server: str | None, stdout: Capture) -> Result:
        stderr, log = Capture(), logging.getLogger("waypost")
        handlers, level = log.handlers[:], log.level
        with pytest.MonkeyPatch.context() as patch:
            for name in set(os.environ) - set(self.env):
                patch.delenv(name)
            for name, value in self.env_for(server).items():
                patch.setenv(name, value)
            patch.setattr("sys.argv", ["waypost", *arguments])
            patch.setattr("sys.stdin", io.StringIO())
            patch.setattr("sys.stdout", stdout)
            patch.setattr("sys.stderr", stderr)
            try:
                code = main.run()
            finally:
                log.handlers, log.level = handlers, level
        return Result(code, stdout.text, stderr.text)


_PROVIDER = """
import sys, threading, waypost
server, service, id, ttl, grace = sys.argv[1:]
with waypost.connect(server, cache_dir=None, timeout=60) as registry:
    with registry.register(
        service, port=9000, host="127.0.0.1", id=id, ttl=float(ttl), grace=float(grace)
    ):
        print("registered", flush=True)
        threading.Event().wait()
"""


class ProviderProcess(Process):
    """A process that keeps one instance registered with the client library."""

    def __init__(
        self, server: str, service: str, instance_id: str, *, ttl: float = 10, grace: float = 2
    ) -> None:
        arguments = server, service, instance_id, str(ttl), str(grace)
        super().__init__([sys.executable, "-c", _PROVIDER, *arguments])

    def wait_registered(self) -> None:
        self.wait_for_stdout("registered\n")
