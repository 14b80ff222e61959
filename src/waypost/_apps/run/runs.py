"""Tells the registry that a worker or a job runs and how it has ended, and times a job out.

A run in progress names a session, which expires unless this process stays in contact. The registry
thus notices a killed ``waypost run`` or a dead machine, as it does for an instance.

Invariant: No error of the registry reaches the caller, and no outage delays the program's start.
"""

import asyncio
import logging
import secrets
import signal
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._apps.file.options import TIMED_OUT, OptionValues, timeout_failure, value_of
from waypost._apps.file.programs import FileProgram
from waypost._apps.file.schedules import next_times
from waypost._apps.run.child import (
    NOT_EXECUTABLE,
    NOT_FOUND,
    Guard,
    Program,
    Start,
    Stop,
    follow_unregistered,
    shell_exit_code,
    status_text,
)
from waypost._apps.run.invocation import Invocation
from waypost._apps.run.standing import confirmed_host
from waypost._base.net.silence import silence_timeout
from waypost._base.os.terminal import warn
from waypost._base.protocol.access.addresses import ADDRESS_DEFAULT
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Outcome, RecordRun, Refused
from waypost._base.protocol.native.programs import REPLICAS_MAX, ProgramList
from waypost._client.link.channel import Channel, GiveUp
from waypost._client.link.connection import NodeConnection
from waypost._client.link.write_sender import WriteSender
from waypost._client.settings.options import TIMEOUT_S, connect_options
from waypost.errors import Rejected, Unavailable, WaypostError, with_cause
from waypost.model import qualified
from waypost.model._limits import TEXT_CHARS_MAX

# The limit for writing the end, including this process's own stalls. `TIMEOUT_S` excludes them.
_END_MAX_S: Final = 60.0

# How long a scheduled run waits for the nodes to return. A longer outage is a problem itself.
_RESTART_S: Final = 60.0

# The session's TTL. With the registry's grace of 15 s, a dead machine is reported within 30 s.
LEASE_MS: Final = 8_000

# How often a running program checks that the registry has its run. The registry refuses the run
# until `waypost apply` has declared the program, which may happen after the start. The interval is
# shorter than the registry's grace, so the run then arrives before the registry would report the
# worker as missing.
REVIEW_S: Final = 10.0

# The pause after a temporary error, which leaves several attempts within the lease.
RETRY_S: Final = 1.0


class TimeLimit:
    """Stops a job after its ``timeout``, if it has one, and kills it after its ``drain``."""

    def __init__(self, name: str, options: OptionValues) -> None:
        self._name = name
        self._timeout_s = value_of(options, "timeout")
        self._drain_s = value_of(options, "drain")

        self.failure = ""  # The message that the job has exceeded its timeout, or "" if it has not.

    def watch(self, program: Program, stop: Stop) -> None:
        """Begin to count the time of a program that has just started."""
        if self._timeout_s is not None:
            task = asyncio.create_task(self._enforce(program, stop))
            program.ended.add_done_callback(lambda _: task.cancel())

    async def _enforce(self, program: Program, stop: Stop) -> None:
        await asyncio.sleep(self._timeout_s)

        self.failure = timeout_failure(self._timeout_s)
        stop(signal.SIGTERM)
        with suppress(OSError):
            warn(f"The job {self._name} {self.failure}. Make it faster, or raise its timeout.")

        await asyncio.sleep(self._drain_s)
        program.kill()


def seconds_until_next_run(schedule: str) -> float | None:
    """Return the time until a schedule elapses, or None if it never does or systemd is missing."""
    times = next_times(schedule, time.time())
    return times[0] - time.time() if times else None


def recorder_for(program: FileProgram, invocation: Invocation) -> Recorder:
    """Return the recorder for a run of a file's worker or job."""
    # Without an entry, the variables could not be filled in. Most schedules have none.
    schedule = program.schedule if invocation.file_entry is None else invocation.file_entry.times

    def due_in_s() -> float | None:
        has_timer = schedule and invocation.is_deployed
        return seconds_until_next_run(schedule) if has_timer else None

    options = invocation.options
    return Recorder(program.name, program.kind, options, due_in_s, invocation.confirmation)


class _Link(NamedTuple):
    channel: Channel
    writes: WriteSender


class Recorder:
    """Reports one run, from its start to its end.

    ``open`` creates ``_link``, which stays None if there is no registry to tell. The channel then
    calls ``connected`` for each new connection, which starts ``_task`` to keep the run in the
    registry. ``end`` cancels that task, and writes how the run has ended.
    """

    def __init__(
        self,
        name: str,
        kind: str,
        options: Mapping[str, Any],
        due_in_s: Callable[[], float | None] = lambda: None,
        confirmation: Path | None = None,
    ) -> None:
        """Prepare the run of a worker or a job, with the options of ``waypost run``.

        ``due_in_s`` returns the time until the next run of a job with a timer. ``confirmation`` is
        the file of a deployed program, which names its machine.
        """
        self._name = name
        self._kind = kind
        self._server = options["server"]
        self._namespace = options["namespace"]
        self._due_in_s = due_in_s
        self.limit = TimeLimit(name, options)

        host = _printable(confirmed_host(confirmation))
        version = _printable(options.get("version", ""))
        self.run_id = secrets.token_hex(8)
        self._run = RecordRun(name, self.run_id, host, version)
        self._session = secrets.token_urlsafe(16)

        self._has_warned = False
        self._is_stopping = False

        # Whether `end` has begun, after which the program is never recorded as running.
        self._has_ended = False

        self._task: asyncio.Task[None] | None = None
        self._link: _Link | None = None
        self._due_s: float | None = None  # The event loop's time at which the next run is due.

    async def follow(self, start: Start, stop_signal: int, guard: Guard) -> Program | OSError | int:
        """Run the program until it ends, and record its start and its end.

        Return the ended program, or the error that has prevented its start. For a job that has
        exceeded its timeout, return the exit code ``TIMED_OUT``, however the job has then ended.
        """

        def guard_with_limit(program: Program, stop: Stop) -> Stop:
            self.limit.watch(program, stop)
            return guard(program, stop)

        self.open()
        is_job = self._kind == "job"
        result = await follow_unregistered(
            start, stop_signal, self.mark_stopping, guard_with_limit, is_job=is_job
        )
        return await self.record_end(result)

    async def record_end(self, result: Program | OSError) -> Program | OSError | int:
        """Record how the program has ended, and return the result for ``follow``."""
        if self.limit.failure:
            await self.end(TIMED_OUT, self.limit.failure)
            return TIMED_OUT

        if isinstance(result, OSError):
            code = NOT_FOUND if isinstance(result, FileNotFoundError) else NOT_EXECUTABLE
            reason = result.strerror or "error"
            await self.end(code, f"could not be started ({reason.lower()})")
        else:
            status = result.ended.result()
            failure = "" if self._has_ended_well(status) else status_text(status)
            await self.end(shell_exit_code(status), result.why_killed or failure)
        return result

    def _has_ended_well(self, status: int) -> bool:
        # A job that is stopped has not done its work, and a worker must not end by itself.
        if self._kind == "worker":
            return self._is_stopping
        return status == 0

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

        if not options.needs_registration:
            return

        self._namespace = options.namespace
        self._find_next_run()

        channel = Channel(options)
        writes = WriteSender(channel)
        writes.on_unattached = self._abort_connection
        self._link = _Link(channel, writes)

        # Try to reconnect several times within one lease.
        channel.limit_reconnect_delay(LEASE_MS // 3)
        channel.open(self)
        self._task = asyncio.create_task(_notice_silence(channel))

    async def end(self, exit_code: int | None, failure: str) -> None:
        """Record the end of the program, and disconnect. ``failure`` is "" for a success."""
        if self._link is None:
            return

        channel, writes = self._link
        self._has_ended = True
        self._cancel_task()
        self._find_next_run()

        run = replace(self._run, exit_code=exit_code, failure=_printable(failure))
        loop = asyncio.get_running_loop()
        retries_end_s = loop.time() + self._patience_s(channel)

        error = await self._write_end(run)
        while error and error.retryable and loop.time() < retries_end_s and not self._is_stopping:
            await asyncio.sleep(RETRY_S)
            error = await self._write_end(run)

        if error is not None:
            expects_registry = channel.has_connected or self._server != ADDRESS_DEFAULT
            if expects_registry:
                self._warn(error)
            self._abort_connection()  # An orderly close would wait for the registry again.

        await channel.close()
        writes.close()

    def _patience_s(self, channel: Channel) -> float:
        """Return how long to retry the end, without which a recorded run would count as failed.

        Only a timer's run can wait, as nobody waits for it until the next one is due.
        """
        if self._due_s is None or not channel.has_connected:
            return 0
        until_due_s = self._due_s - asyncio.get_running_loop().time()
        return min(_RESTART_S, until_due_s - TIMEOUT_S)

    async def _write_end(self, run: RecordRun) -> WaypostError | None:
        assert self._link is not None
        channel, writes = self._link
        give_up: GiveUp = "if_never_connected" if self._kind == "job" else "always"
        try:
            async with channel.unless_silent(), silence_timeout(TIMEOUT_S) as progress:
                await channel.reconnect(give_up=give_up)
                progress.heard()
                # The first connection has completed the name.
                run = replace(run, service=self._run.service)
                await _write(writes, self._with_due_time(run), _END_MAX_S)
        except TimeoutError:
            return Unavailable(channel.timeout_message("The registry did not respond in time."))
        except WaypostError as error:
            return error
        return None

    def connected(self, connection: NodeConnection) -> None:
        assert self._link is not None
        if self._namespace is None:
            self._namespace = connection.welcome.namespace
        self._run = replace(self._run, service=qualified(self._name, self._namespace))

        self._cancel_task()
        writes = self._link.writes
        writes.connected(connection)
        writes.open()
        if not self._has_ended:
            self._task = asyncio.create_task(self._keep_recorded(connection, writes))

    def disconnected(self) -> None:
        assert self._link is not None
        self._cancel_task()
        self._link.writes.disconnected()

    async def _keep_recorded(self, connection: NodeConnection, writes: WriteSender) -> None:
        """Attach the session, and write the run whenever the registry lacks it."""
        is_attached = False
        has_tried = False

        while True:
            pause_s = REVIEW_S
            try:
                if not is_attached:
                    await self._attach(connection)
                    is_attached = True

                # Even a refused write takes an entry in the registry's log. After the first
                # attempt, the task therefore reads first, and writes only if that can succeed.
                if not has_tried or await self._lacks_run(connection):
                    has_tried = True
                    run = replace(self._run, session=self._session)
                    await _write(writes, self._with_due_time(run))
            except WaypostError as error:
                if error.retryable:
                    pause_s = RETRY_S
                else:
                    self._warn(error)

            await asyncio.sleep(pause_s)

    def _find_next_run(self) -> None:
        due_in_s = self._due_in_s()
        self._due_s = None if due_in_s is None else asyncio.get_running_loop().time() + due_in_s

    def _with_due_time(self, run: RecordRun) -> RecordRun:
        if self._due_s is None:
            return run

        remaining_ms = round((self._due_s - asyncio.get_running_loop().time()) * 1000)
        return replace(run, due_in_ms=max(0, remaining_ms))

    async def _attach(self, connection: NodeConnection) -> None:
        attach = provider_wire.AttachSession(self._session, ttl_ms=LEASE_MS, grace_ms=LEASE_MS // 4)
        body = await connection.request(wire.ATTACH, wire.encode(attach))
        _raise_if_refused(provider_wire.decode_attached(body).outcomes[0])

    async def _lacks_run(self, connection: NodeConnection) -> bool:
        """Return True if the registry lacks this run, and would accept it."""
        request = wire.encode(wire.Inspect("programs", self._run.service))
        body = wire.decode_bytes(await connection.request(wire.INSPECT, request))

        # The list is empty until 'waypost apply' has declared the program. The registry would
        # refuse the run until then, so the result is False.
        for program in msgspec.json.decode(body, type=ProgramList).programs:
            running_ids = [run.id for run in program.runs if run.state == "running"]
            has_room = program.running < REPLICAS_MAX
            if has_room and self._run.id not in running_ids:
                return True
        return False

    def mark_stopping(self) -> None:
        """Note a request to stop, after which the end of a worker is no failure."""
        self._is_stopping = True

    def _cancel_task(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _abort_connection(self) -> None:
        """Abort the current connection, which the channel replaces unless it is closed."""
        if self._link is None:
            return

        connection = self._link.channel.connection
        if connection:
            connection.abort("closed by this client")

    def _warn(self, error: WaypostError) -> None:
        """Print the first error only."""
        if not self._has_warned:
            self._has_warned = True
            with suppress(OSError):
                warn(with_cause(f"Cannot record the {self._kind} {self._name}", error.message))


async def _notice_silence(channel: Channel) -> None:
    """Measure the registry's silence from the start, so that it need not delay the exit."""
    with suppress(TimeoutError, WaypostError):
        async with channel.unless_silent():
            await channel.connected()


def hide_info_logs_of_this_thread() -> None:
    """Hide the informational messages of this thread's registry client.

    The proxy's client, which has its own thread, already reports its connections.
    """
    thread = threading.get_ident()

    def is_worth_logging(record: logging.LogRecord) -> bool:
        return record.thread != thread or record.levelno > logging.INFO

    logging.getLogger("waypost.client").addFilter(is_worth_logging)


async def _write(writes: WriteSender, run: RecordRun, timeout_s: float = TIMEOUT_S) -> None:
    result = await writes.write(run, timeout_s)
    _raise_if_refused(result.outcome)


def _raise_if_refused(outcome: Outcome) -> None:
    if isinstance(outcome, Refused):
        raise Rejected(outcome.message)


def _printable(text: str) -> str:
    """Remove unprintable characters, and shorten the text to the registry's limit."""
    return "".join(filter(str.isprintable, text))[:TEXT_CHARS_MAX]
