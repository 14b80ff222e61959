"""``waypost register NAME --port P``: keep an instance registered for as long as this runs.

With a program behind ``--`` it stands in for that program: starts it, registers it once it
accepts connections, and on SIGTERM or SIGINT first drains it (so that nobody picks it any more),
then passes the signal on, and exits as the program does.  A second signal does not wait.  All other
signals are passed on at once: to many servers SIGHUP says "reload", and to a JVM SIGQUIT "show your
threads".

The program comes first: it is started although no registry answers (its registration follows
when one does), and it is left running when the registration is lost to a newer one.
"""

import asyncio
import contextlib
import os
import signal
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

import click
import msgspec

import waypost
from waypost._cli import exits, output
from waypost._cli.client_calls import log_events, log_warnings, run
from waypost._cli.options import Word, address_option, duration, json_option, pair
from waypost._cli.register import child
from waypost._cli.register.supervisor import fork_supervisor
from waypost._cli.terminal import visible, warn
from waypost._client.check import complete_checks
from waypost._protocol.host_port import join_host_port
from waypost.errors import Invalid, Unavailable, WaypostError

WAIT_FOR_PORT_S: Final = 10.0
RETRY_S: Final = 1.0
PROBE_S: Final = 1.0
STOP_SIGNALS: Final = ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH")
_T = TypeVar("_T")


def _json_file(path: str) -> dict[str, Any]:
    try:
        return msgspec.json.decode(Path(path).read_bytes(), type=dict[str, Any])
    except (OSError, msgspec.DecodeError) as error:
        raise click.BadParameter(f"{error}: give a file with one JSON object") from None


@click.command(short_help="Register an instance, or a program.")
@click.argument("name")
@click.option("--port", type=int, required=True, help="What the service listens on.")
@click.option(
    "--host",
    help="What consumers connect to; by default this machine's address as the registry sees it.",
)
@click.option("--id", help="By default one is made up.")
@click.option("--weight", type=float, help="Share of the traffic relative to its siblings.")
@click.option("--tag", "tags", multiple=True, help="What consumers filter by; repeatable.")
@click.option(
    "--meta",
    type=pair,
    metavar="KEY=VALUE",
    multiple=True,
    help="Whatever else they should know; repeatable.",
)
@click.option("--zone", default="", help="Where it runs.")
@click.option("--version", default="", help="Which version of the service it is.")
@click.option(
    "--ttl",
    type=duration,
    default="10s",
    show_default=True,
    help="The lease: how long silence is tolerated.  0 registers it for good, and returns.",
)
@click.option(
    "--drain",
    "drain_s",
    type=duration,
    default="10s",
    show_default=True,
    help="How long to wait, before it ends, for consumers to notice.",
)
@click.option(
    "--linger",
    "linger_s",
    type=duration,
    default="500ms",
    show_default=True,
    help="How long the program goes on after that: for calls that are on their way, and for "
    "callers that ask only now and then (see docs/operations.md).",
)
@click.option(
    "--stop-signal",
    type=Word(STOP_SIGNALS, case_sensitive=False),
    metavar="SIGNAL",
    help="What the program takes as 'finish your work and end', if not SIGTERM: QUIT for nginx and "
    "php-fpm, WINCH for Apache.",
)
@click.option(
    "--check",
    "checks",
    multiple=True,
    metavar="KIND[=TARGET]",
    help="Have the registry look for itself: http=/PATH, mcp=/PATH, tcp, grpc or grpc=SERVICE "
    "of this instance; :PORT and a whole URL or host:port are taken too; repeatable.",
)
@click.option(
    "--check-interval",
    type=duration,
    default="10s",
    show_default=True,
    help="How often the registry looks.",
)
@click.option(
    "--check-timeout",
    type=duration,
    default="0",
    help="How long a check may take; by default 10s, or the interval if that is shorter.",
)
@click.option("--mcp", type=_json_file, metavar="FILE", help="Its server.json, if it speaks MCP.")
@click.option("--a2a", type=_json_file, metavar="FILE", help="Its card, if it is an A2A agent.")
@click.option(
    "--load-from",
    metavar="PATH",
    default="",
    help="The metrics of vLLM or SGLang, such as /metrics: a long queue then gets fewer calls.",
)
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
    server: str,
    command: tuple[str, ...],
    **details: Any,
) -> int | None:
    """Register an instance, and keep it registered while this runs.

    Behind -- comes a program to run and stand in for: it is registered once its port accepts
    connections, drained before it is told to stop, and gone from the registry when it dies.  It
    gets the signals that this command gets, and ends when this command is killed.

    \b
    Exit codes: 0 stopped and deregistered, 3 no registry answers, 4 refused,
    or another instance took the id over; with a program: the program's, or
    128 + the signal that ended it, 126 or 127 if it cannot be run.
    """
    if command and not hasattr(os, "fork"):
        raise click.UsageError(
            "Running a program after '--' is not supported on Windows. Start the program "
            "separately, and register it without '--'."
        )
    details["meta"] = dict(meta)
    details["checks"] = _checks(checks, check_interval, check_timeout, details["port"])
    provider = _Provider(name, details, drain_s=drain_s, is_json=not output.is_for_people())
    if command:
        provider.wrap(command, server, stop_signal, linger_s)
    log_warnings()
    return run(provider.run(server), f"register {name!r}", server)


def _checks(
    texts: Sequence[str], interval: float, timeout: float, port: int
) -> list[waypost.Check] | None:
    """Read what was written behind ``--check``; None if it was not given."""
    if not texts:
        return None
    checks = [_check(text, interval, timeout) for text in texts]
    try:
        complete_checks(checks, "127.0.0.1", port)  # for what it raises
    except Invalid as error:
        is_time = error.field in ("check.interval", "check.timeout")
        option = f"--{error.field.replace('.', '-')}" if is_time else "--check"
        raise click.BadParameter(error.message, param_hint=option) from error
    return checks


def _check(text: str, interval: float, timeout: float) -> waypost.Check:
    kind, equals, target = text.partition("=")
    if kind not in ("http", "tcp", "grpc", "mcp") or (equals and not target):
        raise click.BadParameter(
            f"{text!r} is not a check: write http=/PATH, tcp or grpc=SERVICE, such as "
            "--check http=/health",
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
    """One run of the command."""

    def __init__(
        self, name: str, details: dict[str, Any], *, drain_s: float, is_json: bool
    ) -> None:
        """``details`` are what ``Registry.register`` takes, and ``load_from``."""
        self._load_from: str = details.pop("load_from")
        self._name = name
        self._details = details
        self._drain_s = drain_s
        self._is_json = is_json
        self._signals: asyncio.Queue[int] = asyncio.Queue()
        self._registration: waypost.Registration | None = None
        self._command: tuple[str, ...] = ()
        self._supervisor: socket.socket | None = None
        self._program: child.Program | None = None
        self._has_served = False
        self._linger_s = 0.0
        self._stop_signal = 0
        """The signal that ends the program; 0 for the one that this process received."""

    def wrap(
        self, command: tuple[str, ...], server: str, stop_signal: str | None, linger_s: float
    ) -> None:
        """Have a program to run; to be called before there is an event loop."""
        self._command = command
        self._supervisor = fork_supervisor(
            command, {"WAYPOST": server, "WAYPOST_SERVICE": self._name}
        )
        self._linger_s = linger_s
        self._is_json = output.is_json_chosen()
        if stop_signal is not None:
            self._stop_signal = signal.Signals[f"SIG{stop_signal}"]

    async def run(self, server: str) -> int:
        """Run until it is over; returns the exit code."""
        ends = {signal.SIGTERM, signal.SIGINT, self._stop_signal or signal.SIGTERM}
        if self._supervisor is None and hasattr(signal, "SIGHUP"):
            ends.add(signal.SIGHUP)
        for number in ends:
            _queue_signal(number, self._signals)
        async with waypost.connect(server) as registry:
            # Nothing awaits this: what is out of bounds is raised before anything is started.
            registry.register(self._name, **self._details)
            if self._supervisor is None:
                return await self._run(registry)
            try:
                self._program = await child.start_program(self._supervisor, self._is_replaced)
            except FileNotFoundError:
                warn(f"cannot run {self._command[0]!r}: no such command: check its name and $PATH")
                return child.NOT_FOUND
            except OSError as error:
                reason = (error.strerror or str(error)).lower()
                warn(f"cannot run {self._command[0]!r}: {reason}")
                return child.NOT_EXECUTABLE
            self._program.pass_signals_on(but=ends)
            try:
                return await self._run(registry)
            finally:
                await self._program.close()

    async def _is_replaced(self) -> bool:
        """Whether a process that the program left behind serves in its place."""
        return await child.serves(*self._address, PROBE_S if self._has_served else WAIT_FOR_PORT_S)

    async def _run(self, registry: waypost.Registry) -> int:
        task = asyncio.create_task(self._live(registry))
        signalled = asyncio.create_task(self._signals.get())
        while True:
            waiting: set[asyncio.Future[Any]] = {signalled}
            if self._program is not None:
                waiting.add(self._program.ended)
            if self._program is None or not task.done():
                waiting.add(task)
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            if self._program is not None and self._program.ended.done():
                break
            if signalled.done():
                await _cancelled(task)
                await self._wind_down(registry, signalled.result())
                break
            if self._program is None:
                return task.result()  # permanently registered, or refused
            if (error := task.exception()) is not None:
                if not isinstance(error, WaypostError):
                    raise error
                warn(f"the program goes on, and is registered no more: {error}")
                self._registration = None
        signalled.cancel()
        await _cancelled(task)
        if self._registration is not None:
            await self._registration.leave()
            self._report("deregistered", "Deregistered")
        return exits.OK if self._program is None else self._program.exit_code

    async def _live(self, registry: waypost.Registry) -> int:
        """Register, and wait until the registration has ended."""
        if self._program is not None:
            await self._wait_for_port()
        registration = self._registration = await self._register(registry)
        log_events()
        instance = registration.instance
        is_permanent = self._details["ttl"] == 0
        self._report(
            "registered",
            f"Registered {instance.service}/{instance.id} "
            f"at {join_host_port(instance.host, instance.port)}, "
            + (
                "for good: only a deregistration removes it."
                if is_permanent
                else "while this runs."
            ),
        )
        if is_permanent and self._program is None:
            self._registration = None  # it is meant to stay
            return exits.OK
        reporting = asyncio.create_task(self._report_load(registry, instance))
        try:
            if (error := await registration.ended()) is not None:
                raise error
        finally:
            await _cancelled(reporting)
        return exits.OK

    async def _report_load(self, registry: waypost.Registry, instance: waypost.Instance) -> None:
        if self._load_from:
            from waypost.integrations._inbound.model_servers import report_model_load

            await report_model_load(registry, instance, self._load_from)

    @property
    def _address(self) -> tuple[str, int]:
        return self._details["host"] or "localhost", self._details["port"]

    async def _wait_for_port(self) -> None:
        host, port = self._address
        self._has_served = await child.serves(host, port, WAIT_FOR_PORT_S)
        if self._has_served:
            return
        address = join_host_port(host, port)
        problem = f"nothing accepts connections at {address} after {WAIT_FOR_PORT_S:g} s"
        if await child.is_here(host):
            warn(f"{problem}: it is registered once something does; does the program listen there?")
            self._has_served = await child.serves(host, port, None)
        else:
            warn(f"{problem}, as seen from here: registering it anyway; do callers reach it?")

    async def _register(self, registry: waypost.Registry) -> waypost.Registration:
        has_warned = False
        while True:
            try:
                return await registry.register(self._name, **self._details, wait=0)
            except Unavailable as error:
                if self._program is None:
                    raise
                if not has_warned:
                    warn(f"not registered yet, and trying on: {error}")
                    has_warned = True
            await asyncio.sleep(RETRY_S)

    async def _wind_down(self, registry: waypost.Registry, number: int) -> None:
        """Drain, tell the program to end, and wait until it has; a second signal does not wait."""
        second = asyncio.create_task(self._signals.get())
        if self._registration is not None:
            draining = asyncio.create_task(self._drain(registry, self._registration))
            await asyncio.wait({draining, second}, return_when=asyncio.FIRST_COMPLETED)
            await _cancelled(draining)
        if self._program is not None:
            if second.done():
                number = second.result()
                second = asyncio.create_task(self._signals.get())
            self._program.end(self._stop_signal or number)
            await asyncio.wait({self._program.ended, second}, return_when=asyncio.FIRST_COMPLETED)
            if not self._program.ended.done():
                self._program.kill()
            await self._program.ended
        second.cancel()

    async def _drain(self, registry: waypost.Registry, registration: waypost.Registration) -> None:
        try:
            async with asyncio.timeout(PROBE_S):
                await registry.status()
            drained = await registration.drain(self._drain_s)
        except WaypostError as error:
            warn(f"not drained: {error}")
            return
        except TimeoutError:
            warn("not drained: the registry does not answer")
            return
        seen = drained.watchers - drained.unseen
        self._report("drained", f"Drained: seen by {seen} of {drained.watchers} watchers")
        if self._program is not None:
            await asyncio.sleep(self._linger_s)

    def _report(self, event: str, text: str) -> None:
        """Print what happened; that nobody reads it ends no registration."""
        assert self._registration is not None
        with contextlib.suppress(OSError):
            if self._is_json:
                instance = msgspec.structs.asdict(self._registration.instance)
                output.print_json({"event": event, **instance})
            else:
                click.echo(visible(text), err=self._program is not None)


def _queue_signal(number: int, queue: asyncio.Queue[int]) -> None:
    """Put the signal's number into the queue whenever this process receives the signal."""
    loop = asyncio.get_running_loop()
    try:
        loop.add_signal_handler(number, queue.put_nowait, number)
    except NotImplementedError:  # Windows

        def handle(*_: object) -> None:
            if not loop.is_closed():
                loop.call_soon_threadsafe(queue.put_nowait, number)

        signal.signal(number, handle)


async def _cancelled(task: "asyncio.Task[_T]") -> None:
    """End a task, whatever it was doing; what it failed with has been dealt with."""
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.exception()
