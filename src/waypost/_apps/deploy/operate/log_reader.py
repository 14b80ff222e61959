"""The part of ``waypost logs`` that runs on a machine, and reads its journal.

A program can set any field of its entries, except those that begin with an underscore. The field
``_SYSTEMD_UNIT`` therefore decides whose line an entry is. Only an entry from systemd itself
(process 1) is trusted to name its unit in ``UNIT``, and only one from journald to report dropped
lines. See systemd.journal-fields(7).
"""

import os
import queue
import re
import subprocess
import time
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final

import msgspec

from waypost._apps.deploy import systemd_host
from waypost._apps.deploy.connection import in_background
from waypost._apps.deploy.operate.channel import (
    CHUNK_BYTES,
    CaughtUp,
    Channel,
    Failure,
    LogLine,
    LogLines,
    LogQuery,
)
from waypost._apps.deploy.operate.inventory import DeployedProgram, programs_on
from waypost._apps.deploy.operate.prefilter import prefilter
from waypost.errors import Rejected

_UNIT: Final = re.compile(r"(?P<account>[^@]+)@(?P<version>.+)-(?P<replica>\w+)\.service")
_FIELDS: Final = "MESSAGE,UNIT,_PID,_SYSTEMD_UNIT,_TRANSPORT"
# The notice of journald that a unit has exceeded its rate limit.
_DROPPED: Final = re.compile(r"Suppressed \d+ messages from (?:\S*/)?(?P<unit>\S+)")

# The error of journalctl if no unit in the journal matches a pattern.
_NO_MATCH: Final = "No data available"

# The maximum size of a journal entry. It holds any line of a program's output, which journald cuts
# at 48 KiB, even as JSON numbers.
_ENTRY_BYTES_MAX: Final = 2**20

_Entry = Mapping[str, Any]
_Batches = Iterator[list[_Entry]]


class LineFilter:
    """Turns the entries of the journal into the lines that a query asks for."""

    def __init__(self, root: Path, query: LogQuery) -> None:
        self._root = root
        self._selection = query.selection
        self._pattern = re.compile(query.pattern)
        self._by_unit = dict[str, DeployedProgram | None]()

    def programs(self) -> dict[str, DeployedProgram]:
        """Return the selected programs, by account."""
        selected = filter(self._selection.includes, programs_on(self._root))
        return {program.account: program for program in selected}

    def batches_in(self, batches: _Batches) -> Iterator[list[LogLine]]:
        """Return the lines of each batch that has some."""
        return filter(None, (list(self.lines_in(entries)) for entries in batches))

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

            if unit_name not in self._by_unit:  # A deploy may have added the program meanwhile.
                self._by_unit[unit_name] = self.programs().get(unit["account"])
            program = self._by_unit[unit_name]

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
        with suppress(OSError):
            for _heartbeats in channel.raw_input():
                pass
        ended.put(None)

    with readers:
        in_background(respond)
        in_background(await_silence)
        ended.get()


def _send_lines(channel: Channel, query: LogQuery, readers: ExitStack) -> None:
    line_filter = LineFilter(Path("/"), query)
    now_us = time.time_ns() // 1000
    systemd_host.run("journalctl", "--sync", check=False)
    search = _search_options(query.pattern)

    for lines in _earlier_lines(line_filter, query, search, now_us, readers):
        channel.send(LogLines(lines))
    channel.send(CaughtUp())

    if query.follows:
        # Follow all units, and filter them here. journalctl expands a --unit pattern only once, so
        # it would miss the units of the next version.
        options = "--follow", "--no-tail", f"--since={_timestamp(now_us + 1)}", *search
        for lines in line_filter.batches_in(readers.enter_context(_journal(*options))):
            channel.send(LogLines(lines))


def _search_options(pattern: str) -> list[str]:
    """Return the options with which journalctl skips most entries that ``LineFilter`` would."""
    expression = prefilter(pattern, _DROPPED.pattern)
    if expression is None:
        return []

    # The journal holds UTF-8, whatever the locale of this process is.
    options = [f"--grep={os.fsdecode(expression.encode())}", "--case-sensitive=true"]
    try:
        with _journal("--lines=0", *options) as batches:
            list(batches)
    except Rejected, OSError:
        return []  # systemd lacks its library for regular expressions, or this one is too long.
    return options


def _earlier_lines(
    line_filter: LineFilter, query: LogQuery, search: list[str], now_us: int, readers: ExitStack
) -> Iterable[list[LogLine]]:
    """Return the lines up to now in batches, with the oldest first."""
    options = [f"--unit={account}@*.service" for account in line_filter.programs()]
    since_us = (query.since_ms or 0) * 1000
    until_us = now_us if query.until_ms is None else query.until_ms * 1000
    if not options or since_us > until_us or query.lines == 0:
        return []

    options += f"--until={_timestamp(until_us)}", *search
    if since_us:
        options.append(f"--since={_timestamp(since_us)}")
    if query.lines is None:
        return line_filter.batches_in(readers.enter_context(_journal(*options)))

    missing = query.lines
    newest_first = list[list[LogLine]]()
    with _journal(*options, "--reverse") as batches:
        for lines in line_filter.batches_in(batches):
            newest_first.append(lines[:missing])
            missing -= len(lines)
            if missing <= 0:
                break
    return [lines[::-1] for lines in reversed(newest_first)]


def _timestamp(time_us: int) -> str:
    return f"@{time_us / 1e6:.6f}"


@contextmanager
def _journal(*options: str) -> Generator[_Batches]:
    """Run journalctl during a block, and yield the batches of its entries."""
    command = "journalctl", "--quiet", "--all", "--output=json", f"--output-fields={_FIELDS}"
    process = subprocess.Popen(
        (*command, *options),
        bufsize=0,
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


def entries_in(output: IO[bytes]) -> _Batches:
    """Yield the entries from each read of journalctl's unbuffered output.

    Huge entries are left out, and so is one that a kill has cut. Through journald's socket, a
    program can log hundreds of megabytes at once. That must neither fill root's memory nor end the
    log of the other programs.
    """
    unfinished = b""
    while chunk := output.read(CHUNK_BYTES):
        lines = chunk.split(b"\n")
        # Of a huge entry, keep only enough to recognize it as huge.
        lines[0] = unfinished + lines[0] if len(unfinished) < _ENTRY_BYTES_MAX else unfinished
        unfinished = lines.pop()
        yield [
            msgspec.json.decode(line.decode(errors="replace"))
            for line in lines
            if len(line) < _ENTRY_BYTES_MAX
        ]


def _entries_of(process: subprocess.Popen[bytes]) -> _Batches:
    assert process.stdout is not None
    assert process.stderr is not None
    # The reading thread closes the pipes, since another one may kill the process during a read.
    with process.stdout, process.stderr:
        yield from entries_in(process.stdout)
        reason = " ".join(process.stderr.read().decode(errors="replace").split())

    code = process.wait()
    has_found_nothing = _NO_MATCH in reason or (code == 1 and not reason)  # The latter is --grep's.
    if code and not has_found_nothing:
        raise Rejected(f"journalctl has failed ({reason}). Fix that, and try again.")
