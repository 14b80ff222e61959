"""The part of ``waypost exec`` that runs in the program's sandbox, as the command's parent.

It exits when its connection ends, and systemd then stops all other processes of the unit.
"""

import io
import os
import queue
import select
import signal
import struct
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final
lazy import fcntl
lazy import termios

from waypost._apps.deploy.connection import in_background, write_all
from waypost._apps.deploy.operate.channel import (
    CHUNK_BYTES,
    Channel,
    Input,
    InputTaken,
    Output,
    Start,
    WindowSize,
)
from waypost.errors import WaypostError

# The number of reads after the command has ended, which is enough to empty a pipe or a terminal. A
# process that the command has left may write forever.
_LAST_READS_MAX: Final = 64

_SIGNAL_CODE: Final = 128  # A shell adds this to the number of the signal that killed a command.


class OneOffProcess:
    """A command whose standard streams lead to a channel. Create it before any thread."""

    def __init__(
        self, channel: Channel, start: Start, env: Mapping[str, str], directory: Path | None
    ) -> None:
        """Start the command, or raise ``OSError``."""
        assert sys.platform != "win32"
        self._channel = channel
        self._inputs = queue.SimpleQueue[bytes]()

        # This process writes to ``_input``, and reads from the descriptors in ``_outputs``. The
        # command gets the other ends, which are three pipes or one pseudo-terminal.
        if start.window is None:
            stdin, self._input = os.pipe()
            self._output, stdout = os.pipe()
            errors, stderr = os.pipe()
            self._outputs = [self._output, errors]
        else:
            self._output, terminal = os.openpty()
            stdin = stdout = stderr = terminal
            self._input = os.dup(self._output)
            self._outputs = [self._output]
            self._resize(start.window)
            env = {**env, "TERM": start.terminal_type}

        self._process = subprocess.Popen(
            start.command,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            cwd=directory,
            env=env,
            start_new_session=True,
            preexec_fn=None if start.window is None else _take_terminal,  # noqa: PLW1509  (one thread)
        )

        # systemd's stop signal also reaches the command, whose end this process must report.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)

        # This process also runs the proxy for the command's upstreams, whose warnings the user must
        # see.
        os.dup2(stderr, 2)
        for descriptor in {stdin, stdout, stderr}:
            os.close(descriptor)

    def wait(self) -> int:
        """Pass the input and the output on, and return the exit code as a shell reports it."""
        # The pipe becomes readable when the command has exited, which ends the select below.
        has_exited, exit_signal = os.pipe()

        def await_exit() -> None:
            self._process.wait()
            os.close(exit_signal)

        in_background(await_exit)
        in_background(self._receive_messages)
        in_background(self._write_input)

        while True:
            readable, _, _ = select.select([has_exited, *self._outputs], [], [])
            if has_exited in readable:
                break
            self._send_output()

        # Send the output that the command has written just before its exit.
        for _ in range(_LAST_READS_MAX):
            self._send_output()

        status = self._process.wait()
        if status < 0:  # Popen reports a kill as the negated number of the signal.
            return _SIGNAL_CODE + abs(status)
        return status

    def _send_output(self) -> None:
        """Send one chunk of each output that has one."""
        readable, _, _ = select.select(self._outputs, [], [], 0)
        for descriptor in readable:
            data = b""
            with suppress(OSError):  # A terminal reports its end as an error.
                data = os.read(descriptor, CHUNK_BYTES)

            if data:
                self._channel.send(Output(data, is_error=descriptor != self._output))
            else:
                self._outputs.remove(descriptor)

    def _receive_messages(self) -> None:
        """Handle the user's messages. When the connection ends, stop the command and exit."""
        with suppress(WaypostError):
            while True:
                message = self._channel.receive()
                if isinstance(message, Input):
                    self._inputs.put(message.data)
                elif isinstance(message, WindowSize):
                    self._resize(message)

        # Send the signal before this process's exit closes the pipe. Otherwise, the command would
        # see a normal end of its input, and might for example commit half of a database dump.
        assert sys.platform != "win32"
        with suppress(OSError):
            os.killpg(self._process.pid, signal.SIGTERM)
        os._exit(0)

    def _write_input(self) -> None:
        """Pass the queued input to the command. An empty chunk marks its end."""
        with suppress(OSError), io.FileIO(self._input, "w") as stream:
            while data := self._inputs.get():
                write_all(stream, data)
                self._channel.send(InputTaken())

    def _resize(self, size: WindowSize) -> None:
        assert sys.platform != "win32"

        fcntl.ioctl(
            self._output, termios.TIOCSWINSZ, struct.pack("4H", size.rows, size.columns, 0, 0)
        )


def _take_terminal() -> None:
    """Make the input the controlling terminal, which turns Ctrl-C into a signal."""
    assert sys.platform != "win32"

    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
