"""The ``waypost logs`` command. It prints text even in a pipe, because people search it there.

The command opens a channel to each machine, where it runs again with ``is_machine`` set and reads
systemd's journal. A machine sends its inventory, which lists its deployed programs. It then sends
the earlier lines, and with ``--follow`` the new ones.
"""

import heapq
import queue
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final, NamedTuple

import click
import msgspec

from waypost._apps.deploy.connection import in_background
from waypost._apps.deploy.operate import log_reader
from waypost._apps.deploy.operate.channel import (
    Channel,
    Inventory,
    LogLine,
    LogLines,
    LogQuery,
    open_channel,
    serve_standard_streams,
)
from waypost._apps.deploy.operate.inventory import not_found
from waypost._base.os.terminal import visible, visible_json, warn
from waypost._cli import exits
from waypost._cli.machine_options import (
    as_machine_option,
    chosen_programs,
    program_namespace_option,
    targets_in,
)
from waypost._cli.options import is_json_chosen, json_option, parse_local_time
from waypost.errors import WaypostError

# The default fills a few screens, which hold a traceback and what led to it.
_DEFAULT_LINES: Final = 100

# How long a new line waits for earlier lines of other machines. A reader hardly notices it.
_MERGE_S: Final = 0.2
# The most new lines in memory. If the output is paused, the others wait in the journals.
_WAITING_MAX: Final = 10_000


class _Line(NamedTuple):
    machine: str
    logged: LogLine


class _Journal:
    """The log of one machine. A failure ends it with a warning."""

    def __init__(self, target: str) -> None:
        self._target = target  # The machine's name for ssh, or "" for this machine.
        self._channel: Channel | None = None
        self.inventory = Inventory(target, [])

    @property
    def name(self) -> str:
        return self._target or self.inventory.machine

    @property
    def is_connected(self) -> bool:
        return self._channel is not None

    def open(self, stack: ExitStack, query: LogQuery) -> None:
        try:
            self._channel = stack.enter_context(open_channel(self._target, "logs"))
            self.inventory = self._channel.expect(Inventory)
            self._channel.send(query)
        except WaypostError as error:
            self._fail(error)

    def lines(self, before_waiting: Callable[[], None] = lambda: None) -> Iterator[_Line]:
        """Yield lines until the machine sends a message of another type.

        The machine sends the earlier lines, then a ``CaughtUp`` message, and then the new lines if
        the query follows the log. The first call of this method therefore yields the earlier lines
        and ends at ``CaughtUp``. A second call continues with the new lines.
        """
        try:
            while self._channel and isinstance(message := self._channel.receive(), LogLines):
                name = self.name
                yield from (_Line(name, logged) for logged in message.lines)
                before_waiting()
        except WaypostError as error:
            self._fail(error)

    def _fail(self, error: WaypostError) -> None:
        self._channel = None
        warn(f"{error.message} Its lines are missing." if self._target else error.message)


def _pattern(text: str) -> str:
    try:
        re.compile(text)
    except re.error as error:
        raise click.BadParameter(f"{error}. Put a backslash before a special character.") from None
    except RecursionError, OverflowError:
        raise click.BadParameter("The pattern is too complex. Simplify it.") from None
    return text


@click.command()
@click.argument("program", default="")
@click.option(
    "--ssh",
    "targets",
    default="",
    metavar="MACHINE[,MACHINE]",
    help="Read the logs of these machines. [default: only this machine]",
)
@click.option("-f", "--follow", is_flag=True, help="Go on printing new lines, until Ctrl-C.")
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(0),
    metavar="COUNT",
    help=f"Show the last COUNT lines. [default: {_DEFAULT_LINES}, or all with --since]",
)
@click.option(
    "--since",
    "since_ms",
    type=parse_local_time,
    metavar="TIME",
    help="Only show lines since this time, such as 2h (ago), 02:50 or 2026-12-24T02:50.",
)
@click.option(
    "--until", "until_ms", type=parse_local_time, metavar="TIME", help="Omit the later lines."
)
@click.option(
    "--grep",
    "pattern",
    type=_pattern,
    metavar="PATTERN",
    help="Only show lines that match this regular expression. Begin it with (?i) to ignore case.",
)
@program_namespace_option
@as_machine_option
@json_option
def logs(
    program: str,
    targets: str,
    follow: bool,
    lines: int | None,
    since_ms: int | None,
    until_ms: int | None,
    pattern: str | None,
    namespace: str | None,
    is_machine: bool,
) -> int:
    """Show the log of a deployed program, or of all programs of a namespace, merged by time.

    Each line has its machine, program and version. The log includes versions that were removed,
    and what systemd says about them, such as an exit code or a kill for lack of memory.

    \b
    Exit codes: 0 success, 1 unknown program, 3 the lines of a machine are missing.
    """
    if is_machine:
        serve_standard_streams(log_reader.serve)
        return exits.OK

    if lines is None and since_ms is None:
        lines = _DEFAULT_LINES
    selection = chosen_programs(program, namespace)
    query = LogQuery(
        selection,
        lines=lines,
        since_ms=since_ms,
        until_ms=until_ms,
        pattern=pattern or "",
        follows=follow,
    )
    journals = [_Journal(target) for target in targets_in(targets)]

    with ExitStack() as stack:
        with ThreadPoolExecutor(len(journals)) as pool:
            openings = [pool.submit(machine.open, stack, query) for machine in journals]
        for opening in openings:
            opening.result()

        reached = [machine for machine in journals if machine.is_connected]
        if not reached:
            return exits.NO_RESPONSE

        programs = [deployed for machine in reached for deployed in machine.inventory.programs]
        if not any(map(selection.includes, programs)):
            raise not_found(selection, programs, [machine.name for machine in reached])

        try:
            _print_earlier(reached, query)
            if follow:
                _print_new(reached)
        except BrokenPipeError:
            return exits.PIPE_CLOSED

    is_complete = all(machine.is_connected for machine in journals)
    return exits.OK if is_complete else exits.NO_RESPONSE


def _print_earlier(journals: Sequence[_Journal], query: LogQuery) -> None:
    printer = _Printer()
    streams = [machine.lines(before_waiting=printer.flush) for machine in journals]
    lines: Iterable[_Line] = heapq.merge(*streams, key=_time_of)
    if query.lines is not None:
        lines = deque(lines, maxlen=query.lines)  # Keep only the last lines of all machines.

    is_empty = True
    for line in lines:
        printer.add(line)
        is_empty = False
    printer.flush()

    if is_empty and not query.follows:
        warn("The log has no such lines.")


def _print_new(journals: Sequence[_Journal]) -> None:
    """Print lines as they arrive, until all machines are lost."""
    arrivals = queue.Queue[_Line](_WAITING_MAX)

    def collect(machine: _Journal) -> None:
        for line in machine.lines():
            arrivals.put(line)

    for machine in journals:
        in_background(collect, machine)

    printer = _Printer()
    while any(machine.is_connected for machine in journals) or not arrivals.empty():
        time.sleep(_MERGE_S)
        batch = [arrivals.get() for _ in range(arrivals.qsize())]
        for line in sorted(batch, key=_time_of):
            printer.add(line)
        printer.flush()


def _time_of(line: _Line) -> int:
    return line.logged.time_us


class _Printer:
    """Collects lines, and prints them with one write."""

    def __init__(self) -> None:
        self._format = _as_json if is_json_chosen() else _as_text
        self._waiting = list[str]()

    def add(self, line: _Line) -> None:
        self._waiting.append(self._format(line))

    def flush(self) -> None:
        if self._waiting:
            click.echo("\n".join(self._waiting))
            self._waiting.clear()


def _as_json(line: _Line) -> str:
    logged = line.logged
    fields = {
        "time": _local_time(logged.time_us / 1e6).isoformat(timespec="microseconds"),
        "machine": line.machine,
        "program": logged.program,
        "version": logged.version,
        "replica": logged.replica,
        "from_systemd": logged.is_from_systemd,
        "message": logged.text,
    }
    return visible_json(msgspec.json.encode(fields).decode())


def _as_text(line: _Line) -> str:
    logged = line.logged
    time_s = logged.time_us // 10**6
    origin = _origin(time_s, line.machine, logged.program, logged.version, logged.is_from_systemd)
    return f"{origin} | {visible(logged.text.expandtabs())}"


@lru_cache(maxsize=256)  # Lines come in the order of time, so this holds one second's programs.
def _origin(time_s: int, machine: str, program: str, version: str, is_from_systemd: bool) -> str:
    origin = f"{_local_time(time_s):%Y-%m-%d %H:%M:%S} {machine} {program} {version}"
    if is_from_systemd:
        # The mark goes before the "|", so that a program cannot imitate it in its own output.
        origin += " systemd"
    return click.style(visible(origin), dim=True)


def _local_time(time_s: float) -> datetime:
    return datetime.fromtimestamp(time_s, UTC).astimezone()
