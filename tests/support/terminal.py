"""A child process on a pseudo-terminal. This needs Unix."""

import fcntl
import os
import pty
import termios
from collections.abc import Mapping, Sequence

from tests.support.processes import ANSI, WAYPOST, Cli, Process


class Terminal(Process):
    """A process whose stdin and stdout are its controlling terminal. Its output has no colors."""

    def __init__(self, command: Sequence[str], env: Mapping[str, str]) -> None:
        self._master, slave = pty.openpty()
        super().__init__(
            command,
            env=env,
            stdin=slave,
            stdout=slave,
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        )
        os.close(slave)
        self._collect(open(self._master, "rb", buffering=0), self._out)  # noqa: SIM115

    def type(self, text: str) -> None:
        assert self.is_running, self
        os.write(self._master, text.encode())

    def _decode(self, data: bytearray) -> str:
        return ANSI.sub("", super()._decode(data))


def start_on_terminal(
    cli: Cli, *arguments: str, server: str | None = None, at: Sequence[str] = ()
) -> Terminal:
    """Start a ``waypost`` command on a terminal. ``at`` is a prefix of the command."""
    return Terminal([*at, *WAYPOST, *arguments], cli.env_for(server))
