"""Keeps the instance of ``waypost register`` or ``waypost run`` registered until a signal.

On SIGTERM or SIGINT, ``waypost run`` drains the instance, forwards the signal, and ends in the same
way as the program. A second signal skips the drain, and a signal during the program's own shutdown
kills it. All other signals are forwarded immediately, because programs give them their own
meanings. For example, many servers reload on SIGHUP, and a JVM dumps its threads on SIGQUIT.
"""

import asyncio
import contextlib
import signal
import socket

from waypost._apps.client_log import log_events
from waypost._apps.run import child
from waypost._apps.run.address_finder import accepts
from waypost._apps.run.invocation import AlreadyPrinted
from waypost._apps.run.program_server import ProgramServer
from waypost._base.os import signals
from waypost._base.os.systemd import notify_systemd
from waypost._base.os.terminal import warn
from waypost._base.protocol.native.provider_wire import Drained
from waypost._client.lifecycle.lifecycle import RESPONSE_TIMEOUT_S, Lifecycle
from waypost._client.lifecycle.server import Events, Server
from waypost._client.lifecycle.settings import LOOK_S, WARN_S, InstanceSettings
from waypost._client.lifecycle.sockets import Listening, open_ready_port
from waypost.errors import WaypostError
from waypost.model import Instance


class _Provider(Events):
    """Runs a lifecycle, lets the ``printer`` show its results, and stops it on a signal."""

    def __init__(self, server: Server, ready_socket: socket.socket | None, printer: Events) -> None:
        self._lifecycle = Lifecycle(server, self, ready_socket)
        self._printer = printer
        self._has_started = False  # Whether systemd has been told that the command is ready.
        self._signal = 0  # The latest stop signal, or 0 if none has arrived.

    def updated(self) -> None:
        # Tell systemd at the first update, even if the instance is not ready yet. A unit must also
        # start during an outage of the registry, and the verdict on a version can take minutes.
        if not self._has_started:
            self._has_started = True
            notify_systemd("READY=1")
            log_events()

    def registered(self, instance: Instance, library: str) -> None:
        self._printer.registered(instance, library)

    def drained(self, instance: Instance, result: Drained) -> None:
        self._printer.drained(instance, result)

    def deregistered(self, instance: Instance, crash: str) -> None:
        self._printer.deregistered(instance, crash)

    def _on_signal(self, number: int) -> None:
        """Drain on the first stop signal, and skip the drain on the next."""
        self._lifecycle.stop("leave" if self._signal else "drain")
        self._signal = number


class AddressProvider(_Provider):
    """Keeps a fixed address registered. Unlike ``waypost run``, it ends if that is impossible."""

    def __init__(self, settings: InstanceSettings, printer: Events) -> None:
        # The service's process keeps running after this command, so a stop has nothing to wait for.
        settings.options.update(wait=0, linger=0)

        ready_port = settings.ready_port()
        ready_socket = open_ready_port(ready_port) if ready_port else None

        server = Server(settings, Listening("", settings.get("port")))
        super().__init__(server, ready_socket, printer)

        # Whether the instance has no lease, so that the command can exit after registering it.
        self._is_permanent = settings.get("ttl") == 0

        self._error: WaypostError | None = None

    async def run(self) -> None:
        signals.on_signals({*signals.STOP, *signals.HANGUP}, self._on_signal)
        await self._lifecycle.run()
        if self._error is not None:
            raise self._error

    def updated(self) -> None:
        if self._error is None:
            super().updated()
        if self._is_permanent:
            self._lifecycle.stop("disconnect")

    def refused(self, name: str, error: WaypostError, *, is_final: bool) -> None:
        if is_final:
            self._error = error
            self._lifecycle.stop("leave")
        else:
            super().refused(name, error, is_final=is_final)


class ProgramProvider(_Provider):
    """Keeps a program registered. Problems with the registry never stop the program.

    A stop has two phases. The first signal sets ``_signal`` and begins the drain. After the drain,
    the lifecycle calls ``_stop_program``, which sets ``_is_program_stopping`` and signals the
    program.
    """

    _program: child.Program

    def __init__(
        self,
        server: ProgramServer,
        ready_socket: socket.socket | None,
        printer: Events,
        stop_signal: int,
        *,
        is_deployed: bool,
    ) -> None:
        super().__init__(server, ready_socket, printer)
        self._server = server

        # The signal that stops the program, or 0 to pass on the one that this process has received.
        self._stop_signal = stop_signal

        self._is_deployed = is_deployed
        self._is_program_stopping = False
        self._has_registered = False
        self._error: WaypostError | None = None

        server.stop_program = self._stop_program
        server.on_error = self._on_error

    async def run(self, start: child.Start, guard: child.Guard) -> child.Program | OSError:
        """Return the program after it has ended, or the error if it cannot be run.

        Args:
            start: Attaches to the program, and returns its handle. If the main process later exits
                successfully but leaves children, the handle calls ``_has_daemonized``.
            guard: Stops a deployed program that must no longer run. The stop signals pass through
                the guard, so that such a stop and a signal together count as one request.
        """
        try:
            program = await start(self._has_daemonized)
        except OSError as error:
            return error
        self._program = program

        stop_signals = {*signals.STOP, self._stop_signal or signal.SIGTERM}
        signals.on_signals(stop_signals, guard(program, self._on_signal))
        program.pass_signals_on(but=stop_signals)
        program.ended.add_done_callback(self._on_exit)

        try:
            await self._lifecycle.run()
        finally:
            await program.close()

        if self._error is not None:
            if self._is_deployed:  # Print it again, because a deploy reads the last line.
                raise self._error
            raise AlreadyPrinted(self._error)
        return program

    def _on_error(self, error: WaypostError) -> None:
        """Print the error, stop as on SIGTERM, and make the command end with the error's code."""
        with contextlib.suppress(OSError):
            warn(str(error))  # The program may take long to exit, or miss the signal.

        self._error = error
        self._on_signal(signal.SIGTERM)

    def registered(self, instance: Instance, library: str) -> None:
        self._has_registered = True
        super().registered(instance, library)

    @property
    def has_failed_to_start(self) -> bool:
        """Whether the program, which has ended, never registered and got no request to stop."""
        return not self._has_registered and not self._signal

    def _on_signal(self, number: int) -> None:
        if self._is_program_stopping:
            self._program.kill()
        super()._on_signal(number)

    def _on_exit(self, _: object) -> None:
        """Deregister at once, because the program has exited."""
        if self._program.why_killed:
            self._server.crash = f"the program {self._program.why_killed}"
        elif not self._signal:  # Nobody asked the program to stop.
            self._server.crash = self._program.crash
        elif not self._is_program_stopping:  # The drain was still in progress.
            warn(
                "The program exited before the drain was complete, so requests may have failed. "
                "Send stop signals only to 'waypost run' (with systemd, set KillMode=mixed)."
            )
        self._lifecycle.stop("leave")

    async def _stop_program(self) -> None:
        if not self._program.ended.done():
            self._is_program_stopping = True
            self._program.end(self._stop_signal or self._signal)
            await self._program.ended

    async def _has_daemonized(self) -> bool:
        """Return True if the program still serves after its main process has exited."""
        # If no address is known yet, the daemon may still be starting, so allow for a whole start.
        timeout_s = WARN_S if self._server.listening is None else RESPONSE_TIMEOUT_S

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while True:
                    # Sleep first, because the exited process's hook may still look connected.
                    await asyncio.sleep(LOOK_S)
                    if await self._is_serving():
                        return True
        return False

    async def _is_serving(self) -> bool:
        """Return True if a hook observes the server, or if its address accepts connections."""
        listening = self._server.listening
        if listening is None:
            return False

        has_hook = bool(self._server.library)  # A hook reports the name of the server's library.
        return has_hook or await accepts(listening)
