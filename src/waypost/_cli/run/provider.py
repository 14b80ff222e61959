"""Keeps an instance registered while ``waypost register`` or ``waypost run`` is running.

With a program, the command acts as a wrapper. It starts the program and registers the
instance once the port accepts connections. On SIGTERM or SIGINT, it drains the instance, waits
for the requests in flight, forwards the signal, and ends in the same way as the program. A second
signal skips the wait. All other signals are forwarded immediately, because programs give them their
own meanings. For example, many servers reload on SIGHUP, and a JVM dumps its threads on SIGQUIT.

If a hook in the program registers the service, the wrapper only forwards signals.

Registry problems never stop the program. It starts even if the registry is unreachable and is
registered later. It also keeps running if a newer registration takes over its id.
"""

import asyncio
import contextlib
import signal
import socket
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import Any, Final, TypeVar

import click
import msgspec

import waypost
from waypost._cli import exits, output
from waypost._cli.client_calls import log_events
from waypost._cli.options import is_json_chosen
from waypost._cli.run import child
from waypost._cli.run.listeners import find_address, open_ports, warn_of_other_ports
from waypost._cli.run.load import PAUSE_S, SHORT_PAUSE_S, ProgramLoad
from waypost._cli.run.supervisor import fork_supervisor
from waypost._cli.terminal import visible, warn
from waypost._client import signals
from waypost._client.registration import drain_to_stop, note_crash
from waypost._client.variables import NOT_REGISTERED, REGISTER_VARIABLE, is_on
from waypost._protocol.host_port import join_host_port
from waypost._protocol.instance_address import PLACEHOLDER_PORT
from waypost.errors import Denied, Unavailable, WaypostError
from waypost.integrations._hook_messages import DATAGRAM_BYTES, Receiver
from waypost.integrations._instrument.program import NO_HOOK, WAIT_FOR_PORT_S
from waypost.integrations._options import service_of

RETRY_S: Final = 1.0
"""The delay between registration attempts.

The program receives no traffic until it is registered, so the delay is short.
"""
PROBE_S: Final = 1.0
"""The timeout for checking whether the registry or the program's port responds.

Shutdown waits for this check, so the timeout is short.
"""
_ENDED_EARLY: Final = (
    "The program exited before the drain was complete, so requests may have failed. Send stop "
    "signals only to 'waypost run' (with systemd, set KillMode=mixed)."
)
DRAIN_S: Final = 25.0
"""Generated responses are long, so a drain may use most of the 30 s that Kubernetes allows."""
_T = TypeVar("_T")


class Provider:
    """The state of one run of either command."""

    def __init__(
        self,
        name: str,
        namespace: str | None,
        details: dict[str, Any],
        *,
        drain_s: float = DRAIN_S,
        load_from: str = "",
    ) -> None:
        """Store the settings. ``details`` has the keyword arguments for ``Registry.register``."""
        self._name, self._namespace = name, namespace
        self._details = details
        self._chosen_port: int | None = details["port"]
        self._port_watch: asyncio.Task[None] | None = None
        self._load_from = load_from
        self._load: ProgramLoad | None = None
        """The load of the instance, while this process is responsible for its drain."""
        self._hooks: tuple[socket.socket, Receiver] | None = None
        self._drain_s = drain_s
        self._is_json = not output.is_for_people()
        self._signals: asyncio.Queue[int] = asyncio.Queue()
        self._registration: waypost.Registration | None = None
        self._registering = asyncio.Lock()
        """Held while a registration attempt is in flight."""
        self._command: tuple[str, ...] = ()
        self._start: Callable[[], Awaitable[child.Program]] | None = None
        self._program: child.Program | None = None
        self._has_served = False
        self._linger_s = 0.0
        self._stop_signal = 0
        """The signal used to stop the program, or 0 to forward the signal that was received."""

    @property
    def fatal_signal(self) -> int:
        """The signal that has killed the program, or 0."""
        if self._program is None or not self._program.ended.done():
            return 0
        return 0 if self._program.ended.cancelled() else max(0, -self._program.ended.result())

    def validate(self) -> None:
        """Raise ``Invalid`` for wrong settings, without connecting to the registry."""
        port = self._details["port"]
        details = self._details.copy()
        details["port"] = PLACEHOLDER_PORT if port is None else port

        async def validate() -> None:
            async with waypost.connect("static:", namespace=self._namespace) as registry:
                registry.register(self._name, **details)  # Only awaiting the result would register.

        asyncio.run(validate())

    def wrap(
        self,
        command: tuple[str, ...],
        env: dict[str, str],
        stop_signal: str | None,
        linger_s: float,
    ) -> None:
        """Prepare to run a program. This must be called before the event loop starts."""
        self._command = command
        udp = socket.socket(type=socket.SOCK_DGRAM)
        udp.setblocking(False)
        receiver = Receiver(udp, service_of(self._name))
        self._hooks, env = (udp, receiver), env | receiver.environment
        if sys.platform == "win32":
            from waypost._cli.run.windows import start_program

            self._start = partial(start_program, command, env)
        else:
            supervisor = fork_supervisor(command, env)
            self._start = partial(child.start_program, supervisor, self._is_replaced)
        self._linger_s = linger_s
        self._is_json = is_json_chosen()
        if stop_signal is not None:
            self._stop_signal = signal.Signals[f"SIG{stop_signal}"]

    async def run(self, server: str) -> int:
        """Run until the command is stopped or the program exits, and return the exit code."""
        ends = {*signals.STOP, self._stop_signal or signal.SIGTERM}
        if self._start is None:
            ends.update(signals.HANGUP)
        signals.on_signals(ends, self._signals.put_nowait)
        async with waypost.connect(server, namespace=self._namespace) as registry:
            if self._start is None:
                return await self._run(registry)
            try:
                self._program = await self._start()
            except OSError as error:
                return child.report_failed_start(self._command[0], error)
            self._program.pass_signals_on(but=ends)
            try:
                return await self._run(registry)
            finally:
                await self._program.close()
                if self._hooks is not None:
                    self._hooks[0].close()

    async def _is_replaced(self) -> bool:
        """Return True if the port still accepts connections after the main process has exited."""
        try:
            async with asyncio.timeout(PROBE_S if self._has_served else WAIT_FOR_PORT_S):
                await self._find_port()
                return await child.serves(*self._address, None)
        except TimeoutError:
            return False

    async def _run(self, registry: waypost.Registry) -> int:
        task = asyncio.create_task(
            self._live_until_hooked(registry, *self._hooks) if self._hooks else self._live(registry)
        )
        signalled = asyncio.create_task(self._signals.get())
        crash = ""
        waiting: set[asyncio.Future[Any]] = {signalled, task}
        if self._program is not None:
            waiting.add(self._program.ended)
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        if self._program is not None and self._program.ended.done():
            if signalled.done() or not self._signals.empty():
                warn(_ENDED_EARLY)
            else:
                crash = self._program.crash
                await self._finish_attempt()
        elif signalled.done():
            await self._finish_attempt()
            await _cancelled(task)
            await self._wind_down(registry, signalled.result())
        else:  # Without a program, the task ends if the registration is permanent or has failed.
            return task.result()
        signalled.cancel()
        await _cancelled(task)
        if self._registration is not None:
            note_crash(self._registration, crash)
            await self._registration.leave()
            if self._registration.state != "leaving":  # Otherwise, leave() has logged a warning.
                self._report(
                    "deregistered", f"Deregistered, because {crash}." if crash else "Deregistered."
                )
        return exits.OK if self._program is None else self._program.exit_code

    async def _live_until_hooked(
        self, registry: waypost.Registry, udp: socket.socket, receiver: Receiver
    ) -> int:
        """Keep the program registered until one of its hooks takes over."""

        async def live() -> None:
            try:
                await self._live(registry)
            except WaypostError as error:
                warn(f"The program is still running but is no longer registered. {error}")
                self._registration = None

        async def expect_hook() -> None:
            await asyncio.sleep(WAIT_FOR_PORT_S)
            warn(NO_HOOK)

        loop, state = asyncio.get_running_loop(), "wrapper"
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(live())
            while True:
                try:
                    message, sender = await loop.sock_recvfrom(udp, DATAGRAM_BYTES)
                except ConnectionError:  # Windows reports here that a reply was not delivered.
                    continue
                previous = receiver.selected
                kind, address = receiver.receive(message)
                if kind == "query":
                    if self._chosen_port:
                        is_open = self._chosen_port in await open_ports()
                    else:
                        is_open = self._has_served and state == "wrapper"
                    if is_open:
                        receiver.selected = "{} {}".format(*self._address)
                    receiver.reply(sender)
                elif kind == "start" and state == "wrapper" and not self._has_served:
                    await self._hand_over(task)
                    state, task = "starting", tasks.create_task(expect_hook())
                elif kind == "withdraw" and state == "starting":
                    task.cancel()
                    state, task = "wrapper", tasks.create_task(live())
                elif kind == "serving":
                    if address != previous or state != "hook":
                        self._watch_ports(int(address.rpartition(" ")[2]))
                    await self._hand_over(task)
                    state = "hook"

    async def _hand_over(self, task: "asyncio.Task[None]") -> None:
        await self._finish_attempt()
        await _cancelled(task)
        registration, self._registration, self._load = self._registration, None, None
        if registration is not None:  # The program opened a port before its hook started.
            await registration.leave()

    def _watch_ports(self, selected: int) -> None:
        if self._port_watch is not None:
            self._port_watch.cancel()
        if self._chosen_port is None:
            self._port_watch = asyncio.create_task(warn_of_other_ports(selected))

    async def _live(self, registry: waypost.Registry) -> int:
        """Register the instance and wait until the registration ends."""
        if not is_on(REGISTER_VARIABLE):
            warn(f"{self._name} {NOT_REGISTERED}")
            if self._details["ttl"]:
                await asyncio.Event().wait()
            return exits.OK
        await self._find_port()
        load = self._load = ProgramLoad(*self._address, self._load_from)
        if self._program is not None:
            await self._wait_for_port()
        await load.wait_until_loaded()
        registration = self._registration = await self._register(registry)
        log_events()
        instance = registration.instance
        self._watch_ports(instance.port)
        is_permanent = self._details["ttl"] == 0
        self._report(
            "registered",
            f"Registered {instance.service}/{instance.id} at "
            f"{join_host_port(instance.host, instance.port)} "
            + (
                "permanently. Use 'waypost deregister' to remove it."
                if is_permanent
                else "until this command exits."
            )
            + (" No server hook is active, so the wrapper drains it." if self._program else ""),
        )
        if is_permanent and self._program is None:
            # Forget the registration, so that the instance is not deregistered when this command
            # exits.
            self._registration = None
            return exits.OK
        load.registration = registration
        reporting = asyncio.create_task(load.report(registry, registration))
        try:
            if (error := await registration.ended()) is not None:
                raise error
        finally:
            await _cancelled(reporting)
        return exits.OK

    @property
    def _address(self) -> tuple[str, int]:
        return self._details["host"] or "localhost", self._details["port"]

    async def _find_port(self) -> None:
        if self._details["port"] is None:
            host, port = await find_address(WAIT_FOR_PORT_S)
            self._details |= {"host": self._details["host"] or host, "port": port}

    async def _wait_for_port(self) -> None:
        host, port = self._address
        self._has_served = await child.serves(host, port, WAIT_FOR_PORT_S)
        if self._has_served:
            return
        address = join_host_port(host, port)
        problem = f"Nothing is accepting connections at {address} after {WAIT_FOR_PORT_S:g} s."
        if await child.is_here(host):
            warn(
                f"{problem} The instance will be registered once the port is open. Check that "
                "the program listens on that address."
            )
            self._has_served = await child.serves(host, port, None)
        else:
            warn(
                f"{problem} The address is not local, so the instance is registered anyway. "
                "Check that consumers can reach it."
            )

    async def _register(self, registry: waypost.Registry) -> waypost.Registration:
        has_warned = False
        while True:
            try:
                async with self._registering:
                    return await registry.register(self._name, **self._details, wait=0)
            except (Unavailable, Denied) as error:  # The grant may be added later.
                if self._program is None:
                    raise
                if not has_warned:
                    warn(f"Registration failed and will be retried. {error}")
                    has_warned = True
            await asyncio.sleep(RETRY_S)

    async def _finish_attempt(self) -> None:
        """Wait briefly for a registration attempt that is in flight.

        Consumers can see an instance before this process does, so it may already need a drain.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PROBE_S), self._registering:
                pass

    async def _wind_down(self, registry: waypost.Registry, number: int) -> None:
        """Drain the instance, and then stop the program.

        If another stop signal arrives during the drain, the rest of the drain is skipped. If a stop
        signal arrives while the program is shutting down, the program is killed.
        """
        second = asyncio.create_task(self._signals.get())
        draining = asyncio.create_task(self._finish_requests(registry))
        waiting: set[asyncio.Future[Any]] = {draining, second}
        if self._program is not None:
            waiting.add(self._program.ended)
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        await _cancelled(draining)
        if self._program is not None and self._program.ended.done():
            warn(_ENDED_EARLY)
        elif self._program is not None:
            if second.done():
                number = second.result()
                second = asyncio.create_task(self._signals.get())
            self._program.end(self._stop_signal or number)
            await asyncio.wait({self._program.ended, second}, return_when=asyncio.FIRST_COMPLETED)
            if not self._program.ended.done():
                self._program.kill()
            await self._program.ended
        second.cancel()

    async def _finish_requests(self, registry: waypost.Registry) -> None:
        deadline_s = monotonic() + self._drain_s + self._linger_s
        is_last = self._registration is not None and await self._drain(registry, self._registration)
        if self._program is not None and self._load is not None:
            await self._load.wait_until_idle(deadline_s, SHORT_PAUSE_S if is_last else PAUSE_S)

    async def _drain(self, registry: waypost.Registry, registration: waypost.Registration) -> bool:
        """Drain the instance. Return True if it is known to be the last one of its service."""
        try:
            async with asyncio.timeout(PROBE_S):
                await registry.status()
            drained = await drain_to_stop(registration, self._drain_s)
        except WaypostError as error:
            warn(f"The instance was not drained. {error}")
            return False
        except TimeoutError:
            warn("The instance was not drained because the registry is not responding.")
            return False
        if drained.is_last:
            self._report("drained", "Drained at once, because no other instance can take calls.")
        else:
            confirmation = output.confirmation_text(
                drained.watchers, drained.unseen, drained.unreached
            )
            self._report("drained", f"Drained, {confirmation}.")
        # The last instance lingers too, because that protects the responses that we cannot see.
        if self._program is not None:
            await asyncio.sleep(self._linger_s)
        return drained.is_last

    def _report(self, event: str, text: str) -> None:
        """Print an event, ignoring write errors so that a closed pipe is not fatal."""
        assert self._registration is not None
        with contextlib.suppress(OSError):
            if self._is_json:
                instance = msgspec.structs.asdict(self._registration.instance)
                output.print_json({"event": event, **instance})
            else:
                click.echo(visible(text), err=self._program is not None)


async def _cancelled(task: "asyncio.Task[_T]") -> None:
    """Cancel a task and wait for it, discarding any exception that it raised."""
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.exception()
