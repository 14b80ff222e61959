"""Tell the registry that a worker or a job of a file runs, and how it has ended.

The record of a running program names a session, so the registry notices a killed wrapper or a dead
machine as it does for an instance.

Invariant: No error of the registry reaches the caller, and no outage delays the program's start.
"""

import asyncio
import logging
import secrets
import signal
import socket
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.link.write_sender import WriteSender
from waypost._client.settings.options import TIMEOUT_S, ConnectOptions, connect_options
from waypost._os.terminal import warn
from waypost._protocol.access.addresses import ADDRESS_DEFAULT
from waypost._protocol.native import provider_wire, wire
from waypost._protocol.native.commands import Outcome, RecordRun, Refused
from waypost._protocol.native.programs import REPLICAS_MAX, ProgramList
from waypost._supervisor.child import (
    NOT_EXECUTABLE,
    NOT_FOUND,
    Program,
    Start,
    follow_unregistered,
)
from waypost.errors import Rejected, Unavailable, WaypostError, with_cause
from waypost.model import qualified
from waypost.model._limits import TEXT_CHARS_MAX

PATIENCE_S: Final = 1.0
"""How long the exit waits for a connection, and then for the write, as a deregistration does."""
LEASE_MS: Final = 8_000
"""The session's TTL. With the registry's grace of 15 s, a dead machine is reported within 30 s."""
REVIEW_S: Final = 10.0
"""How often a running program looks for its record, which a late 'waypost apply' makes possible.

The interval is shorter than the registry's grace, so a newly declared worker is no problem.
"""
RETRY_S: Final = 1.0
"""The pause after a temporary error, which leaves several attempts within the lease."""


class Recorder:
    """Keeps the record of one process, from its start to its end."""

    def __init__(self, name: str, kind: str, options: Mapping[str, Any]) -> None:
        """Prepare the record of a worker or a job, with the options of ``waypost run``."""
        self._name, self._kind = name, kind
        self._server, self._namespace = options["server"], options["namespace"]
        host, version = _text(socket.gethostname()), _text(options.get("version", ""))
        self._run = RecordRun(name, secrets.token_hex(8), host, version)
        self._session = secrets.token_urlsafe(16)
        self._has_warned = self._is_stopping = self._has_ended = False
        self._task: asyncio.Task[None] | None = None
        self._link: tuple[Channel, WriteSender] | None = None
        self._opened_s = 0.0

    async def follow(self, start: Start, stop_signal: int) -> Program | OSError:
        """Do the work of ``follow_unregistered``, and record the program's start and end."""
        # The proxy's client, which has its own thread, already reports its connections.
        thread = threading.get_ident()
        logging.getLogger("waypost.client").addFilter(
            lambda record: record.thread != thread or record.levelno > logging.INFO
        )
        self.open()
        result = await follow_unregistered(start, stop_signal, self._note_stop)
        if isinstance(result, OSError):
            code = NOT_FOUND if isinstance(result, FileNotFoundError) else NOT_EXECUTABLE
            await self.end(code, f"could not be started ({(result.strerror or 'error').lower()})")
        else:
            status = result.ended.result()
            # A job that is stopped has not done its work, and a worker must not end by itself.
            is_fine = self._is_stopping if self._kind == "worker" else status == 0
            code = 128 - status if status < 0 else status
            await self.end(code, "" if is_fine else _status_text(status))
        return result

    def record_error(self) -> None:
        """Record that ``waypost run`` has failed. Its message is omitted, as it may be private."""

        async def record() -> None:
            self.open()
            await self.end(None, "could not be run, because of an error in 'waypost run'")

        asyncio.run(record())

    def open(self) -> None:
        """Start recording the program as running, in the background."""
        try:
            options = connect_options(self._server, cache_dir=None, namespace=self._namespace)
        except WaypostError as error:
            self._warn(error)
            return
        if options.needs_registration:
            self._connect(options)

    def _connect(self, options: ConnectOptions) -> None:
        self._namespace, self._opened_s = options.namespace, asyncio.get_running_loop().time()
        channel = Channel(options)
        writes = WriteSender(channel)
        writes.on_unattached = self._reconnect
        self._link = channel, writes
        channel.hurry(LEASE_MS // 3)
        channel.open(self)

    async def end(self, exit_code: int | None, failure: str) -> None:
        """Record the end of the program, and disconnect."""
        if self._link is None:
            return
        (channel, writes), self._has_ended = self._link, True
        self._cancel()
        # A registry that has not responded since the start is unlikely to respond now.
        since_s = asyncio.get_running_loop().time() if channel.has_connected else self._opened_s
        try:
            async with asyncio.timeout_at(since_s + PATIENCE_S):
                await channel.connected(patient=self._kind == "job")
            async with asyncio.timeout(PATIENCE_S):
                run = replace(self._run, exit_code=exit_code, failure=_text(failure))
                _require((await writes.write(run, TIMEOUT_S)).outcome)
        except (TimeoutError, WaypostError) as error:
            if channel.has_connected or self._server != ADDRESS_DEFAULT:
                slow = Unavailable("The registry did not respond in time.")
                self._warn(error if isinstance(error, WaypostError) else slow)
            self._reconnect()  # An orderly close would wait for the registry again.
        await channel.close()
        writes.close()

    def connected(self, connection: NodeConnection) -> None:
        """Record the program on a new connection."""
        assert self._link is not None
        if self._namespace is None:
            self._namespace = connection.welcome.namespace
        self._run = replace(self._run, service=qualified(self._name, self._namespace))
        self._cancel()
        writes = self._link[1]
        writes.connected(connection)
        writes.open()
        if not self._has_ended:
            self._task = asyncio.create_task(self._keep_recorded(connection, writes))

    def disconnected(self) -> None:
        """Stop recording until the next connection."""
        assert self._link is not None
        self._cancel()
        self._link[1].disconnected()

    async def _keep_recorded(self, connection: NodeConnection, writes: WriteSender) -> None:
        is_attached = has_tried = False
        while True:
            pause_s = REVIEW_S
            try:
                if not is_attached:
                    attach = provider_wire.AttachSession(self._session, LEASE_MS, LEASE_MS // 4)
                    body = await connection.request(wire.ATTACH, wire.encode(attach))
                    _require(provider_wire.decode_attached(body).outcomes[0])
                    is_attached = True
                # A refused write also enters the log, so it is not repeated blindly.
                if not has_tried or await self._lacks_record(connection):
                    has_tried = True
                    run = replace(self._run, session=self._session)
                    _require((await writes.write(run, TIMEOUT_S)).outcome)
            except WaypostError as error:
                if error.retryable:
                    pause_s = RETRY_S
                else:
                    self._warn(error)
            await asyncio.sleep(pause_s)

    async def _lacks_record(self, connection: NodeConnection) -> bool:
        """Return True if the registry has no record of this process, and would accept one."""
        request = wire.encode(wire.Inspect("programs", self._run.service))
        body = wire.decode_bytes(await connection.request(wire.INSPECT, request))
        return any(
            program.running < REPLICAS_MAX
            and not any((e.id, e.state) == (self._run.id, "running") for e in program.runs)
            for program in msgspec.json.decode(body, type=ProgramList).programs
        )

    def _note_stop(self) -> None:
        self._is_stopping = True

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _reconnect(self) -> None:
        if self._link is not None and (connection := self._link[0].connection):
            connection.abort("closed by this client")

    def _warn(self, error: WaypostError) -> None:
        if not self._has_warned:
            self._has_warned = True
            with suppress(OSError):
                warn(with_cause(f"Cannot record the {self._kind} {self._name}", error.message))


def _require(outcome: Outcome) -> None:
    if isinstance(outcome, Refused):
        raise Rejected(outcome.message)


def _status_text(status: int) -> str:
    if status >= 0:
        return f"exited with code {status}"
    name = next((f" ({each.name})" for each in signal.Signals if each == -status), "")
    return f"was killed by signal {-status}{name}"


def _text(text: str) -> str:
    return "".join(filter(str.isprintable, text))[:TEXT_CHARS_MAX]
