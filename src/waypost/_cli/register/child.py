"""The program behind ``waypost register --``: it gets the signals, and its exit code is passed on.

It has a process group of its own, so a Ctrl-C reaches it only when it is passed on, after the
instance was drained.  A process group that is not in the terminal's foreground may not read from
it (POSIX, job control): standard input is passed on only when it is not a terminal.

Its parent is the keeper (``waypost._cli.register.supervisor``), which ends it should this process
be killed.
"""

import asyncio
import contextlib
import os
import signal
import socket
from collections.abc import Awaitable, Callable, Container
from typing import Final

from waypost._cli.port_holder import count_waiting, takes_datagrams
from waypost._cli.register.supervisor import START, adopt_orphans, kill_children

NOT_FOUND: Final = 127
NOT_EXECUTABLE: Final = 126
DESCENDANTS_S: Final = 30.0
"""How long the processes that a program leaves behind may take to finish their own work."""
_PROBE_EVERY_S: Final = 0.05
_PROBE_TIMEOUT_S: Final = 0.5


class Program:
    """One running program."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        goes_on: Callable[[], Awaitable[bool]],
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._goes_on = goes_on
        self._stop_signals = 0
        self.ended = asyncio.create_task(self._follow())
        """Done when it has ended; its result is the exit status, or minus a signal."""

    @property
    def exit_code(self) -> int:
        """As a shell reports it: its own, or 128 plus the number of the signal that ended it."""
        status = self.ended.result()
        return 128 - status if status < 0 else status

    def send(self, number: int) -> None:
        """Send a signal to the program alone, which passes it on to its workers."""
        if not self._writer.is_closing():
            self._writer.write(bytes([number]))

    def pass_signals_on(self, but: Container[int]) -> None:
        """From now on, pass on the signals that this process receives, ``but`` for some."""
        loop = asyncio.get_running_loop()
        own_signals = {
            *(signal.SIGKILL, signal.SIGSTOP),  # cannot be caught
            *(signal.SIGCHLD, signal.SIGPIPE, signal.SIGTTIN, signal.SIGTTOU),  # about this process
            *(signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL),  # this process crashed
            *(signal.SIGSEGV, signal.SIGSYS, signal.SIGTRAP),
        }
        for number in signal.valid_signals() - own_signals:
            if number not in but:
                loop.add_signal_handler(number, self._pass_on, number)

    def end(self, number: int) -> None:
        """Tell it to end, by this signal."""
        self._stop_signals = number
        self.send(number)

    def kill(self) -> None:
        """End it, and all that it started, at once."""
        self.end(signal.SIGKILL)

    async def close(self) -> None:
        """After its end: tell the processes that it left behind to end, and wait for them."""
        with contextlib.suppress(OSError):
            self._writer.write_eof()
            await self._reader.read()
        _ignore_supervisor()
        self._writer.close()

    def _pass_on(self, number: int) -> None:
        self.send(number)
        if number == signal.SIGTSTP:  # Ctrl-Z stops the whole job, and the shell continues it
            os.kill(os.getpid(), signal.SIGSTOP)

    async def _follow(self) -> int:
        ended = await self._reader.readline()
        if not ended:  # somebody killed the keeper
            kill_children()
            return -signal.SIGKILL
        status, are_others_left = map(int, ended.split()[1:])
        if are_others_left and self._stop_signals:
            self.send(self._stop_signals)  # a shell that ends tells nobody
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(DESCENDANTS_S):
                    await self._reader.read()
        elif are_others_left and status == 0 and await self._goes_on():
            await self._reader.read()
        return status


async def start_program(
    supervisor: socket.socket, goes_on: Callable[[], Awaitable[bool]]
) -> Program:
    """Have a keeper start its program.  Raises ``OSError`` if it cannot be run.

    When the program has exited with 0 and left processes behind, ``goes_on`` says whether they now
    serve in its place: it went into the background, or another process replaced it.
    """
    adopt_orphans()  # of the keeper, should it be killed; process 1 of a container has them anyway
    asyncio.get_running_loop().add_signal_handler(signal.SIGCHLD, _reap)
    reader, writer = await asyncio.open_connection(sock=supervisor)
    writer.write(bytes([START]))
    event, *numbers = (await reader.readline()).split()
    if event == b"failed":
        _ignore_supervisor()
        writer.close()
        number = int(numbers[0])
        raise OSError(number, os.strerror(number))
    return Program(reader, writer, goes_on)


def _ignore_supervisor() -> None:
    """Handle its end no more: Python warns of a signal that comes while a loop is being closed."""
    asyncio.get_running_loop().remove_signal_handler(signal.SIGCHLD)


def _reap() -> None:
    """Reap every child that has ended: an adopted orphan, or the keeper."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


async def serves(host: str, port: int, within_s: float | None) -> bool:
    """Wait until a program accepts connections there; returns whether one did in time, if any.

    A connection that the system has accepted is not enough: a server that listens before it has
    loaded its application (gunicorn) would let callers wait.
    """
    try:
        async with asyncio.timeout(within_s):
            while not await _accepts(host, port):  # noqa: ASYNC110  (there is no event)
                await asyncio.sleep(_PROBE_EVERY_S)
    except TimeoutError:
        return False
    return True


async def is_here(host: str) -> bool:
    """Whether that is an address of this machine."""
    loop = asyncio.get_running_loop()
    try:
        transport, _ = await loop.create_datagram_endpoint(
            asyncio.DatagramProtocol, local_addr=(host, 0)
        )
    except OSError:
        return False
    transport.close()
    return True


async def _accepts(host: str, port: int) -> bool:
    try:
        async with asyncio.timeout(_PROBE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(host, port)
    except (OSError, TimeoutError):
        return takes_datagrams(port)
    try:
        while count_waiting(port):  # noqa: ASYNC110  (nor here)
            await asyncio.sleep(_PROBE_EVERY_S)
    finally:
        writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
    return True
