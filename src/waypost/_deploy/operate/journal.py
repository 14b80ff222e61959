"""The part of ``waypost logs`` that runs on a machine, and reads its journal.

A program can set any field of its entries, except those that begin with an underscore. The field
``_SYSTEMD_UNIT`` therefore decides whose line an entry is. Only an entry from systemd itself
(process 1) is trusted to name its unit in ``UNIT``, and only one from journald to report dropped
lines. See systemd.journal-fields(7).
"""

import itertools
import json
import os
import queue
import re
import select
import subprocess
import time
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final

from waypost._deploy import connection, systemd_host
from waypost._deploy.connection import in_background
from waypost._deploy.operate.channel import (
    CHUNK_BYTES,
    CaughtUp,
    Channel,
    Failure,
    LogLine,
    LogQuery,
)
from waypost._deploy.operate.inventory import DeployedProgram, programs_on
from waypost.errors import Rejected

_UNIT: Final = re.compile(r"(?P<account>[^@]+)@(?P<version>.+)-(?P<replica>\w+)\.service")
_FIELDS: Final = "MESSAGE,UNIT,_PID,_SYSTEMD_UNIT,_TRANSPORT"
_DROPPED: Final = re.compile(r"Suppressed \d+ messages from (?:\S*/)?(?P<unit>\S+)")
"""The notice of journald that a unit has exceeded its rate limit."""
_NO_MATCH: Final = "No data available"
"""The error of journalctl if no unit in the journal matches a pattern."""
_ENTRY_BYTES_MAX: Final = 2**20
"""Holds any line of a program's output, which journald cuts at 48 KiB, even as JSON numbers."""

_Entry = Mapping[str, Any]


class LineFilter:
    """Turns the entries of the journal into the lines that a query asks for."""

    def __init__(self, root: Path, query: LogQuery) -> None:
        self._root = root
        self._selection = query.selection
        self._pattern = re.compile(query.pattern)
        self._owners = dict[str, DeployedProgram | None]()

    def programs(self) -> dict[str, DeployedProgram]:
        """Return the selected programs, by account."""
        selected = filter(self._selection.includes, programs_on(self._root))
        return {program.account: program for program in selected}

    def lines_in(self, entries: Iterable[_Entry]) -> Iterator[LogLine]:
        for entry in entries:
            text = systemd_host.message_text(entry.get("MESSAGE"))
            is_from_journald = entry.get("_TRANSPORT") == "driver"
            dropped = _DROPPED.fullmatch(text) if is_from_journald else None
            is_from_systemd = is_from_journald or entry.get("_PID") == "1"

            unit_field = "UNIT" if is_from_systemd else "_SYSTEMD_UNIT"
            unit_name = dropped["unit"] if dropped else str(entry.get(unit_field))
            unit = _UNIT.fullmatch(unit_name)
            if unit is None:
                continue

            if unit_name not in self._owners:  # A deploy may have added the program meanwhile.
                self._owners[unit_name] = self.programs().get(unit["account"])
            program = self._owners[unit_name]

            # Any of the dropped lines may have matched the pattern.
            if program is not None and (dropped or self._pattern.search(text)):
                yield LogLine(
                    time_us=int(entry["__REALTIME_TIMESTAMP"]),
                    program=program.title,
                    version=unit["version"],
                    replica=unit["replica"],
                    is_from_systemd=is_from_systemd,
                    text=text,
                )


def serve(channel: Channel) -> None:
    """Respond to one query, until the client (``waypost logs``) ends or falls silent."""
    query = channel.expect(LogQuery)
    ended = queue.SimpleQueue[None]()  # Each of the two threads puts an item here when it ends.
    readers = ExitStack()  # Kills the journalctl processes, even while a thread reads from them.

    def respond() -> None:
        try:
            _send_lines(channel, query, readers)
        except (Rejected, OSError) as error:
            channel.send(Failure(str(error)))
        finally:
            ended.put(None)

    def await_silence() -> None:
        """Discard the client's heartbeats, until they stop or the input ends."""
        client_input = channel.connection.incoming.fileno()
        with suppress(OSError):
            while True:
                readable, _, _ = select.select([client_input], [], [], connection.SILENCE_S)
                if not readable or not os.read(client_input, CHUNK_BYTES):
                    break
        ended.put(None)

    with readers:
        in_background(respond)
        in_background(await_silence)
        ended.get()


def _send_lines(channel: Channel, query: LogQuery, readers: ExitStack) -> None:
    line_filter = LineFilter(Path("/"), query)
    now_us = time.time_ns() // 1000
    systemd_host.run("journalctl", "--sync", check=False)

    for line in _earlier_lines(line_filter, query, now_us, readers):
        channel.send(line)
    channel.send(CaughtUp())

    if query.follows:
        # Follow all units, and filter them here. journalctl expands a --unit pattern only once, so
        # it would miss the units of the next version.
        options = "--follow", "--no-tail", f"--since={_timestamp(now_us + 1)}"
        entries = readers.enter_context(_journal(*options))
        for line in line_filter.lines_in(entries):
            channel.send(line)


def _earlier_lines(
    line_filter: LineFilter, query: LogQuery, now_us: int, readers: ExitStack
) -> Iterable[LogLine]:
    """Return the lines up to now, with the oldest first."""
    options = [f"--unit={account}@*.service" for account in line_filter.programs()]
    since_us = (query.since_ms or 0) * 1000
    until_us = now_us if query.until_ms is None else query.until_ms * 1000
    if not options or since_us > until_us:
        return []

    options.append(f"--until={_timestamp(until_us)}")
    if since_us:
        options.append(f"--since={_timestamp(since_us)}")
    if query.lines is None:
        return line_filter.lines_in(readers.enter_context(_journal(*options)))

    with _journal(*options, "--reverse") as entries:
        newest_first = list(itertools.islice(line_filter.lines_in(entries), query.lines))
    return reversed(newest_first)


def _timestamp(time_us: int) -> str:
    return f"@{time_us / 1e6:.6f}"


@contextmanager
def _journal(*options: str) -> Generator[Iterator[_Entry]]:
    """Run journalctl during a block, and yield its entries."""
    command = "journalctl", "--quiet", "--all", "--output=json", f"--output-fields={_FIELDS}"
    process = subprocess.Popen(
        (*command, *options),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=systemd_host.ENVIRONMENT,
    )
    try:
        yield _entries_of(process)
    finally:
        process.kill()
        process.wait()


def entries_in(output: IO[bytes]) -> Iterator[_Entry]:
    """Yield the entries in journalctl's output, except for huge ones and one that a kill has cut.

    Through journald's socket, a program can log hundreds of megabytes at once. That must neither
    fill root's memory nor end the log of the other programs.
    """
    # A huge entry is read in several parts, none of which both starts and ends a line.
    is_at_start = True
    while part := output.readline(_ENTRY_BYTES_MAX):
        is_at_end = part.endswith(b"\n")
        if is_at_start and is_at_end:
            yield json.loads(part.decode(errors="replace"))
        is_at_start = is_at_end


def _entries_of(process: "subprocess.Popen[bytes]") -> Iterator[_Entry]:
    assert process.stdout is not None
    assert process.stderr is not None
    yield from entries_in(process.stdout)

    reason = " ".join(process.stderr.read().decode(errors="replace").split())
    if process.wait() and _NO_MATCH not in reason:
        raise Rejected(f"journalctl has failed ({reason}). Fix that, and try again.")
