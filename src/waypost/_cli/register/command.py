"""The ``waypost register`` command, which keeps an instance registered while it runs.

With a program after ``--``, the command acts as a wrapper. It starts the program and registers the
instance once the port accepts connections. On SIGTERM or SIGINT, it drains the instance, waits
for the requests in flight, forwards the signal, and exits with the program's exit code. A second
signal skips the wait. All other signals are forwarded immediately, because programs give them their
own meanings. For example, many servers reload on SIGHUP, and a JVM dumps its threads on SIGQUIT.

Registry problems never stop the program. It starts even if the registry is unreachable and is
registered later. It also keeps running if a newer registration takes over its id.
"""

import asyncio
import contextlib
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any, Final, TypeVar

import click
import msgspec

import waypost
from waypost._cli import exits, output
from waypost._cli.client_calls import log_events, log_warnings, run
from waypost._cli.options import (
    Word,
    address_option,
    distinct_keys,
    duration,
    json_option,
    namespace_option,
    pair,
)
from waypost._cli.register import child
from waypost._cli.register.load import PAUSE_S, SHORT_PAUSE_S, ProgramLoad
from waypost._cli.register.supervisor import fork_supervisor
from waypost._cli.terminal import visible, warn
from waypost._client import signals
from waypost._client.check import complete_checks
from waypost._client.lanes import LANE_VARIABLE
from waypost._client.namespace import NAMESPACE_VARIABLE, NO_NAMESPACE
from waypost._client.options import NOT_REGISTERED, REGISTER_VARIABLE, VERSION_VARIABLE, is_on
from waypost._client.registration import drain_to_stop, note_crash
from waypost._protocol.host_port import join_host_port
from waypost.errors import Denied, Invalid, Unavailable, WaypostError

WAIT_FOR_PORT_S: Final = 10.0
"""How long to wait for the program to open its port before printing a warning.

Most servers open their port well within this time.
"""
RETRY_S: Final = 1.0
"""The delay between registration attempts.

The program receives no traffic until it is registered, so the delay is short.
"""
PROBE_S: Final = 1.0
"""The timeout for checking whether the registry or the program's port responds.

Shutdown waits for this check, so the timeout is short.
"""
STOP_SIGNALS: Final = ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH")
_ENDED_EARLY: Final = (
    "The program exited before the drain was complete, so requests may have failed. Send stop "
    "signals only to 'waypost register' (with systemd, set KillMode=mixed)."
)
_T = TypeVar("_T")


def _json_file(path: str) -> dict[str, Any]:
    try:
        return msgspec.json.decode(Path(path).read_bytes(), type=dict[str, Any])
    except (OSError, msgspec.DecodeError) as error:
        raise click.BadParameter(
            f"Cannot read the file ({error}). It must contain a single JSON object."
        ) from None


@click.command(short_help="Register an instance, optionally running its program.")
@click.argument("name")
@click.option("--port", type=int, required=True, help="The port that the service listens on.")
@click.option(
    "--host",
    help="The host that consumers connect to. [default: this machine's address as seen by the "
    "registry]",
)
@click.option("--id", help="The instance id. [default: derived from the machine and the address]")
@click.option(
    "--weight", type=float, help="The instance's share of traffic relative to other instances."
)
@click.option(
    "--tag", "tags", multiple=True, help="A tag that consumers can filter by. Can be repeated."
)
@click.option(
    "--meta",
    type=pair,
    callback=distinct_keys,
    metavar="KEY=VALUE",
    multiple=True,
    help="A metadata entry. Can be repeated.",
)
@click.option("--zone", default="", help="The zone that the instance runs in.")
@click.option(
    "--version",
    envvar=VERSION_VARIABLE,
    default="",
    help=f"The version of the service. [env: {VERSION_VARIABLE}]",
)
@click.option(
    "--lane",
    default="",
    help="Register in this lane, and mark the program's calls with it. [default: $WAYPOST_LANE]",
)
@click.option(
    "--ttl",
    type=duration,
    default="10s",
    show_default=True,
    help="How long the registration lasts without a heartbeat. Use 0 to register permanently "
    "and exit.",
)
@click.option(
    "--drain",
    "drain_s",
    type=duration,
    # Generated responses are long, so use most of the 30 seconds that Kubernetes allows.
    default="25s",
    show_default=True,
    help="On shutdown, how long to wait for consumers to confirm the drain and for the program's "
    "requests in flight to finish.",
)
@click.option(
    "--linger",
    "linger_s",
    type=duration,
    default="500ms",
    show_default=True,
    help="The minimum time that the program keeps running after the drain, to serve "
    "clients that poll (see docs/how-to/instances.md).",
)
@click.option(
    "--stop-signal",
    type=Word(STOP_SIGNALS, case_sensitive=False),
    metavar="SIGNAL",
    help="The signal that stops the program gracefully, if not TERM. Use QUIT for nginx and "
    "php-fpm, or WINCH for Apache.",
)
@click.option(
    "--check",
    "checks",
    multiple=True,
    metavar="KIND[=TARGET]",
    help="Add a health check: http=/PATH, mcp=/PATH, tcp, grpc or grpc=SERVICE. To check "
    "another address, use :PORT, HOST:PORT or a full URL as the target. Can be repeated.",
)
@click.option(
    "--check-interval",
    type=duration,
    default="10s",
    show_default=True,
    help="The time between health checks.",
)
@click.option(
    "--check-timeout",
    type=duration,
    default="0",
    help="The timeout of each health check. [default: 10s, or the interval if shorter]",
)
@click.option(
    "--mcp",
    type=_json_file,
    metavar="FILE",
    help="The server.json file, if the instance is an MCP server.",
)
@click.option(
    "--a2a",
    type=_json_file,
    metavar="FILE",
    help="The agent card, if the instance is an A2A agent.",
)
@click.option(
    "--load-from",
    metavar="PATH",
    default="",
    help="The path of the llama.cpp, vLLM or SGLang metrics, such as /metrics. Instances with "
    "long queues then receive less traffic, and a shutdown waits until the queue is empty.",
)
@namespace_option
@address_option
@json_option
@click.argument("command", nargs=-1, metavar="[-- CMD...]", type=click.UNPROCESSED)
def register(
    name: str,
    checks: tuple[str, ...],
    check_interval: float,
    check_timeout: float,
    meta: tuple[tuple[str, str], ...],
    drain_s: float,
    linger_s: float,
    stop_signal: str | None,
    namespace: str | None,
    server: str,
    command: tuple[str, ...],
    **details: Any,
) -> int | None:
    """Register an instance of the service NAME for as long as this command runs.

    If you specify a program after --, this command runs it. The instance is registered once its
    port accepts connections, drained before the program is stopped, and deregistered when the
    program exits. Signals are forwarded to the program, and the program is terminated if this
    command is killed. If the program is killed or fails without being asked to stop, the registry
    records a crash.

    \b
    Exit codes: 0 stopped and deregistered, 3 registry unavailable,
    4 request rejected or id taken over by another instance.
    With a program: its exit code, 128 + N if it was killed by signal N,
    or 126 or 127 if it cannot be run.
    """
    if stop_signal is not None and sys.platform == "win32":
        raise click.UsageError(
            "Windows has no such signals, so the program is stopped with Ctrl-Break. Remove "
            "--stop-signal."
        )
    details["meta"] = dict(meta)
    details["checks"] = _checks(checks, check_interval, check_timeout, details["port"])
    provider = _Provider(
        name, namespace, details, drain_s=drain_s, is_json=not output.is_for_people()
    )
    if command:
        provider.wrap(command, server, stop_signal, linger_s)
    log_warnings()
    return run(provider.run(server), f"register {name!r}", server)


def _checks(
    texts: Sequence[str], interval: float, timeout: float, port: int
) -> list[waypost.Check] | None:
    """Parse and validate the ``--check`` values. Return None if there are none."""
    if not texts:
        return None
    checks = [_check(text, interval, timeout) for text in texts]
    try:
        # This call only validates the checks, so its result is discarded.
        complete_checks(checks, waypost.Instance("", "", "127.0.0.1", port))
    except Invalid as error:
        is_time = error.field in ("check.interval", "check.timeout")
        option = f"--{error.field.replace('.', '-')}" if is_time else "--check"
        raise click.BadParameter(error.message, param_hint=option) from error
    return checks


def _check(text: str, interval: float, timeout: float) -> waypost.Check:
    kind, equals, target = text.partition("=")
    if kind not in ("http", "tcp", "grpc", "mcp") or (equals and not target):
        raise click.BadParameter(
            f"{text!r} is not a valid health check. Use http=/PATH, tcp or grpc=SERVICE, as in "
            "--check http=/health.",
            param_hint="--check",
        )
    if kind == "http":
        target = target or "/"
    elif kind == "mcp":
        target = target or "/mcp"
    elif kind == "grpc" and target and not {":", "/"} & set(target):
        target = f"/{target}"
    what: dict[str, Any] = {kind: target or True}
    return waypost.Check(**what, interval=interval, timeout=timeout)


class _Provider:
    """The state of one ``waypost register`` run."""

    def __init__(
        self,
        name: str,
        namespace: str | None,
        details: dict[str, Any],
        *,
        drain_s: float,
        is_json: bool,
    ) -> None:
        """Store the settings.

        ``details`` contains the keyword arguments for ``Registry.register``, plus the ``load_from``
        option.
        """
        self._name, self._namespace = name, namespace
        self._details = details
        self._load = ProgramLoad(*self._address, details.pop("load_from"))
        self._drain_s = drain_s
        self._is_json = is_json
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

    def wrap(
        self, command: tuple[str, ...], server: str, stop_signal: str | None, linger_s: float
    ) -> None:
        """Prepare to run a program. This must be called before the event loop starts."""
        self._command = command
        env = {"WAYPOST": server, "WAYPOST_SERVICE": self._name}
        if self._namespace is not None:  # The program finds any other source by itself.
            env[NAMESPACE_VARIABLE] = self._namespace or NO_NAMESPACE
        if lane := self._details["lane"]:
            env[LANE_VARIABLE] = lane
        if sys.platform == "win32":
            from waypost._cli.register.windows import start_program

            self._start = partial(start_program, command, env)
        else:
            supervisor = fork_supervisor(command, env)
            self._start = partial(child.start_program, supervisor, self._is_replaced)
        self._linger_s = linger_s
        self._is_json = output.is_json_chosen()
        if stop_signal is not None:
            self._stop_signal = signal.Signals[f"SIG{stop_signal}"]

    async def run(self, server: str) -> int:
        """Run until the command is stopped or the program exits, and return the exit code."""
        ends = {*signals.STOP, self._stop_signal or signal.SIGTERM}
        if self._start is None:
            ends.update(signals.HANGUP)
        signals.on_signals(ends, self._signals.put_nowait)
        async with waypost.connect(server, namespace=self._namespace) as registry:
            # Call register() without awaiting the result. This registers nothing, but raises an
            # error for invalid arguments before the program is started.
            registry.register(self._name, **self._details)
            if self._start is None:
                return await self._run(registry)
            try:
                self._program = await self._start()
            except FileNotFoundError:
                warn(
                    f"Cannot run {self._command[0]!r} (command not found). Check the name and "
                    "$PATH."
                )
                return child.NOT_FOUND
            except OSError as error:
                reason = (error.strerror or str(error)).lower()
                warn(f"Cannot run {self._command[0]!r} ({reason}).")
                return child.NOT_EXECUTABLE
            self._program.pass_signals_on(but=ends)
            try:
                return await self._run(registry)
            finally:
                await self._program.close()

    async def _is_replaced(self) -> bool:
        """Return True if the port still accepts connections after the main process has exited."""
        return await child.serves(*self._address, PROBE_S if self._has_served else WAIT_FOR_PORT_S)

    async def _run(self, registry: waypost.Registry) -> int:
        task = asyncio.create_task(self._live(registry))
        signalled = asyncio.create_task(self._signals.get())
        crash = ""
        while True:
            waiting: set[asyncio.Future[Any]] = {signalled}
            if self._program is not None:
                waiting.add(self._program.ended)
            if self._program is None or not task.done():
                waiting.add(task)
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            if self._program is not None and self._program.ended.done():
                if signalled.done() or not self._signals.empty():
                    warn(_ENDED_EARLY)
                else:
                    crash = self._program.crash
                    await self._finish_attempt()
                break
            if signalled.done():
                await self._finish_attempt()
                await _cancelled(task)
                await self._wind_down(registry, signalled.result())
                break
            if self._program is None:
                # The task has finished, because the registration was either permanent or failed.
                return task.result()
            if (error := task.exception()) is not None:
                if not isinstance(error, WaypostError):
                    raise error
                warn(f"The program is still running but is no longer registered. {error}")
                self._registration = None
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

    async def _live(self, registry: waypost.Registry) -> int:
        """Register the instance and wait until the registration ends."""
        if not is_on(REGISTER_VARIABLE):
            warn(f"{self._name} {NOT_REGISTERED}")
            if self._details["ttl"]:
                await asyncio.Event().wait()
            return exits.OK
        if self._program is not None:
            await self._wait_for_port()
        await self._load.wait_until_loaded()
        registration = self._registration = await self._register(registry)
        log_events()
        instance = registration.instance
        is_permanent = self._details["ttl"] == 0
        self._report(
            "registered",
            f"Registered {instance.service}/{instance.id} at "
            f"{join_host_port(instance.host, instance.port)} "
            + (
                "permanently. Use 'waypost deregister' to remove it."
                if is_permanent
                else "until this command exits."
            ),
        )
        if is_permanent and self._program is None:
            # Forget the registration, so that the instance is not deregistered when this command
            # exits.
            self._registration = None
            return exits.OK
        self._load.registration = registration
        reporting = asyncio.create_task(self._load.report(registry, registration))
        try:
            if (error := await registration.ended()) is not None:
                raise error
        finally:
            await _cancelled(reporting)
        return exits.OK

    @property
    def _address(self) -> tuple[str, int]:
        return self._details["host"] or "localhost", self._details["port"]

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
        if self._program is not None:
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
