"""The ``waypost watch`` command, which prints a snapshot and then each change once, in order.

The event stream continues across reconnects, registry restarts and history compaction. Those events
are reported only on stderr.
"""

import asyncio
import contextlib
import os
import stat
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Final, Protocol

import click
import msgspec

import waypost
from waypost._cli import exits, output
from waypost._cli.client_calls import is_listed, log_events, log_warnings, run
from waypost._cli.options import json_option, namespace_option, server_option
from waypost._cli.terminal import warn
from waypost._protocol.host_port import join_host_port
from waypost._protocol.json_views import instance_view
from waypost.model import Record, WatchEvent

DEBOUNCE_S: Final = 0.2
"""The delay between a change and running the ``--exec`` command.

The delay ensures that the command runs only once for a burst of changes.
"""
_MARKS: Final = {
    "up": ("+ up     ", "green"),
    "changed": ("~ changed", "yellow"),
    "down": ("- down   ", "red"),
}
State = Mapping[tuple[str, str], WatchEvent]
"""The last event about each current instance, keyed by service name and instance id."""


@click.command()
@click.argument("name", required=False)
@click.option(
    "--exec",
    "command",
    metavar="CMD",
    help="Run this shell command at startup and after each batch of changes. It receives the "
    "current instances as JSON on stdin, and the service name in $WAYPOST_SERVICE. Route calls to "
    "the instances whose role is 'serving'.",
)
@namespace_option
@server_option
@json_option
def watch(name: str | None, command: str | None, namespace: str | None, server: str) -> int | None:
    """Watch a service, or all services, for changes.

    The command prints the current instances of the service NAME, followed by an event (up, changed
    or down) for each change of an instance or its role. When the output is piped, each event is a
    line of JSON. With --exec, events are printed only if you also pass --json.

    \b
    Exit codes: 130 interrupted, 3 registry unavailable and no cached result.
    """
    log_warnings()
    work = _watch(server, namespace, name or "", command)
    return run(work, f"watch {name!r}" if name else "watch the services", server)


async def _watch(server: str, namespace: str | None, service: str, command: str | None) -> int:
    unread = _when_unread()
    outputs: list[Output] = []
    hook = Hook(command, service) if command else None
    if hook is not None:
        outputs.append(hook)
    if output.is_json_chosen() or not (command or output.is_for_people()):
        outputs.append(JsonLines(service))
    elif not command:
        outputs.append(ChangeTable())
    async with waypost.connect(server, namespace=namespace) as registry:
        running = [asyncio.create_task(_follow(registry, service, outputs)), unread]
        if hook is not None:
            running.append(asyncio.create_task(hook.run()))
        try:
            done, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            return done.pop().result()
        finally:
            for each in running:
                each.cancel()
            await asyncio.wait(running)


async def _follow(registry: "waypost.Registry", service: str, outputs: "Sequence[Output]") -> int:
    """Send the initial state and all later changes to the outputs until the watch ends."""

    def shown(changes: list[WatchEvent]) -> list[WatchEvent]:
        return [c for c in changes if service or is_listed(registry, c.record.instance.service)]

    async with registry.watch(service or None) as watch:
        await watch.ready()
        log_events()
        taking = asyncio.ensure_future(watch.take())
        # Yield to the event loop once, so that take() can start. If the service has instances,
        # take() returns them immediately. Otherwise, it stays pending.
        await asyncio.sleep(0)
        state: dict[tuple[str, str], WatchEvent] = {}
        if taking.done():
            state = {_key(change.record): change for change in shown(taking.result())}
            taking = asyncio.ensure_future(watch.take())
        for each in outputs:
            each.begin(watch, state)
        while taken := await taking:
            changes = shown(taken)
            for change in changes:
                state.pop(_key(change.record), None)
                if change.kind != "down":
                    state[_key(change.record)] = change
            for each in outputs if changes else ():
                each.change(watch, changes, state)
            taking = asyncio.ensure_future(watch.take())
    return exits.OK


def _when_unread() -> "asyncio.Future[int]":
    """Return a future that resolves to an exit code when the reader closes the stdout pipe.

    Without this future, ``waypost watch | head -1`` would keep running until the next change.
    """
    loop = asyncio.get_running_loop()
    unread: asyncio.Future[int] = loop.create_future()
    stdout = sys.stdout.fileno()

    def gone() -> None:
        loop.remove_reader(stdout)
        unread.set_result(exits.PIPE_CLOSED)

    if stat.S_ISFIFO(os.fstat(stdout).st_mode):
        # The event loop reports the write end of a pipe as readable only when the reader has closed
        # it. Windows cannot poll a pipe, so on Windows the closed pipe is detected at the next
        # write.
        with contextlib.suppress(NotImplementedError):
            loop.add_reader(stdout, gone)
    return unread


class Output(Protocol):
    """A destination for watch events, such as JSON lines, a table or a shell command."""

    def begin(self, watch: "waypost.Watch", state: State) -> None:
        """Handle the initial state."""
        ...

    def change(self, watch: "waypost.Watch", changes: Sequence[WatchEvent], state: State) -> None:
        """Handle a batch of changes. ``state`` already includes them."""
        ...


class JsonLines:
    """An output that prints one JSON line for the snapshot and one for each change."""

    def __init__(self, service: str) -> None:
        self._service = service

    def begin(self, watch: "waypost.Watch", state: State) -> None:
        output.print_json({"event": "snapshot", **_as_json(self._service, watch, state)})

    def change(self, watch: "waypost.Watch", changes: Sequence[WatchEvent], state: State) -> None:  # noqa: ARG002
        for change in changes:
            output.print_json(
                {
                    "event": change.kind,
                    "revision": change.revision,
                    "at_ms": change.at_ms,
                    "instance": instance_view(change.record, change.role),
                    **({"by": change.by} if change.by else {}),
                }
            )


class ChangeTable:
    """An output that prints the snapshot as a table and each change as a line of text."""

    def begin(self, watch: "waypost.Watch", state: State) -> None:
        if state:
            note = output.freshness_text(watch.revision, round(watch.age * 1000), str(watch.source))
            roles: dict[tuple[str, str], waypost.Role] = {
                key: each.role for key, each in state.items()
            }
            output.print_instances((each.record for each in state.values()), note, roles)
        else:
            click.secho("No instances are registered yet. Waiting for changes.", dim=True)

    def change(self, watch: "waypost.Watch", changes: Sequence[WatchEvent], state: State) -> None:  # noqa: ARG002
        for change in changes:
            record = change.record
            why = record.why if change.kind == "down" else output.reason_text(instance_view(record))
            output.print_line(
                output.styled(time.strftime("%H:%M:%S"), "dim"),
                output.styled(*_MARKS[change.kind]),
                f"{record.instance.shown_service}/{record.instance.id}",
                join_host_port(record.instance.host, record.instance.port),
                "" if change.kind == "down" else output.health_text(record),
                "" if change.kind == "down" else change.role,
                output.styled(why, "dim"),
            )


class Hook:
    """An output that runs a shell command and passes the current instances on standard input.

    If changes arrive while the command is running, the command runs once more after it finishes.
    """

    def __init__(self, command: str, service: str) -> None:
        self._command = command
        self._service = service
        self._latest: tuple[waypost.Watch, State] | None = None
        self._has_news = asyncio.Event()

    def begin(self, watch: "waypost.Watch", state: State) -> None:
        self._latest = watch, state
        self._has_news.set()

    def change(self, watch: "waypost.Watch", changes: Sequence[WatchEvent], state: State) -> None:  # noqa: ARG002
        self.begin(watch, state)

    async def run(self) -> int:
        """Run the command after each state change, until canceled."""
        env = {**os.environ, "WAYPOST_SERVICE": self._service}
        while True:
            await self._has_news.wait()
            await asyncio.sleep(DEBOUNCE_S)
            self._has_news.clear()
            if self._latest is None:
                continue
            state = msgspec.json.encode(_as_json(self._service, *self._latest))
            process = await asyncio.create_subprocess_shell(
                self._command, stdin=asyncio.subprocess.PIPE, env=env
            )
            try:
                await process.communicate(state + b"\n")
            finally:
                if process.returncode is None:
                    with contextlib.suppress(ProcessLookupError):
                        process.terminate()
            if process.returncode:
                warn(
                    f"{self._command!r} exited with code {process.returncode}. It will run "
                    "again on the next change."
                )


def _as_json(service: str, watch: "waypost.Watch", state: State) -> dict[str, object]:
    return {
        "service": service,
        "revision": watch.revision,
        "source": watch.source,
        "instances": [instance_view(state[key].record, state[key].role) for key in sorted(state)],
    }


def _key(record: Record) -> tuple[str, str]:
    return record.instance.service, record.instance.id
