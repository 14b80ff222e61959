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
from collections.abc import Coroutine
from typing import Any, Final

import click

import waypost
from waypost._apps.client_log import log_events, log_warnings
from waypost._base.net.host_port import join_host_port
from waypost._base.protocol.json_views import instance_view
from waypost._cli import exits, output
from waypost._cli.client_commands import is_listed, run
from waypost._cli.options import json_option, namespace_option, server_option
from waypost.model import WatchEvent

_MARKS: Final = {
    "up": ("+ up     ", "green"),
    "changed": ("~ changed", "yellow"),
    "down": ("- down   ", "red"),
}


@click.command()
@click.argument("name", required=False)
@namespace_option
@server_option
@json_option
def watch(name: str | None, namespace: str | None, server: str) -> int | None:
    """Watch a service, or all services, for changes.

    The command prints the current instances of the service NAME, followed by an event (up, changed
    or down) for each change of an instance or its role. When the output is piped, each event is a
    line of JSON.

    \b
    Exit codes: 130 interrupted, 3 registry unavailable and no cached result.
    """
    log_warnings()
    work = _watch(server, namespace, name or "")
    return run(work, f"watch {name!r}" if name else "watch the services", server)


async def _watch(server: str, namespace: str | None, service: str) -> int:
    async with waypost.connect(server, namespace=namespace) as registry:
        return await until_pipe_closes(_follow(registry, service))


async def until_pipe_closes(work: Coroutine[Any, Any, int]) -> int:
    """Run ``work`` until it ends or the reader closes the stdout pipe, and return the exit code."""
    running = [_when_pipe_closed(), asyncio.create_task(work)]
    try:
        done, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
        return done.pop().result()
    finally:
        for task in running:
            task.cancel()
        await asyncio.wait(running)


async def _follow(registry: waypost.Registry, service: str) -> int:
    """Print the initial state and all later changes until the watch ends."""

    def shown(changes: list[WatchEvent]) -> list[WatchEvent]:
        return [
            change
            for change in changes
            if service or is_listed(registry, change.record.instance.service)
        ]

    async with registry.watch(service or None) as watch:
        await watch.ready()
        log_events()

        taking = asyncio.ensure_future(watch.take())
        # Yield to the event loop once, so that take() can start. If the service has instances,
        # take() returns them immediately. Otherwise, it stays pending.
        await asyncio.sleep(0)
        initial: list[WatchEvent] = []
        if taking.done():
            initial = shown(taking.result())
            taking = asyncio.ensure_future(watch.take())
        _print_snapshot(service, watch, initial)

        while taken := await taking:
            for change in shown(taken):
                _print_change(change)
            taking = asyncio.ensure_future(watch.take())
    return exits.OK


def _when_pipe_closed() -> asyncio.Future[int]:
    """Return a future that resolves to an exit code when the reader closes the stdout pipe.

    Without this future, ``waypost watch | head -1`` would keep running until the next change.
    """
    loop = asyncio.get_running_loop()
    pipe_closed: asyncio.Future[int] = loop.create_future()
    stdout = sys.stdout.fileno()

    def on_closed() -> None:
        loop.remove_reader(stdout)
        pipe_closed.set_result(exits.PIPE_CLOSED)

    if stat.S_ISFIFO(os.fstat(stdout).st_mode):
        # The event loop reports the write end of a pipe as readable only when the reader has closed
        # it. Windows cannot poll a pipe, so on Windows the closed pipe is detected at the next
        # write.
        with contextlib.suppress(NotImplementedError):
            loop.add_reader(stdout, on_closed)
    return pipe_closed


def _print_snapshot(service: str, watch: waypost.Watch, events: list[WatchEvent]) -> None:
    events = sorted(events, key=_key)
    if not output.is_for_people():
        output.print_json(
            {
                "event": "snapshot",
                "service": service,
                "revision": watch.revision,
                "source": watch.source,
                "instances": [instance_view(event.record, event.role) for event in events],
            }
        )
    elif events:
        note = output.freshness_text(watch.revision, round(watch.age * 1000), str(watch.source))
        roles: dict[tuple[str, str], waypost.Role] = {_key(event): event.role for event in events}
        output.print_instances((event.record for event in events), note, roles)
    else:
        click.secho("No instances are registered yet. Waiting for changes.", dim=True)


def _print_change(change: WatchEvent) -> None:
    record = change.record
    if not output.is_for_people():
        output.print_json(
            {
                "event": change.kind,
                "revision": change.revision,
                "at_ms": change.at_ms,
                "instance": instance_view(record, change.role),
                **({"by": change.by} if change.by else {}),
            }
        )
        return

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


def _key(event: WatchEvent) -> tuple[str, str]:
    return event.record.instance.service, event.record.instance.id
