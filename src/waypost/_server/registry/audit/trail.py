"""Record each write and its author as one line of JSON in the data directory.

Lines are derived from log entries as they are applied, so every node has the same audit log. The
exception is a node that installs a snapshot from a peer, whose trail lacks the writes that the
snapshot skipped.

A write is recorded if its log entry names a principal. This is the case for every client that sends
a token, and for all clients while authentication is enforced. The steps that a node takes in a
rollout are recorded with an empty identity. Key values, token hashes and the URLs of webhooks are
never recorded. Neither are the writes with which a waiting deploy only shows that it still runs.

Logins, rejected requests and key reads do not pass through the replicated log. Each node records
them in a separate *access log*, aggregated per identity and minute so that clients cannot flood it.

``records`` decides what a line says about a write, and ``line_files`` stores the lines.
"""

import re
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import Final

import msgspec

from waypost._protocol.json_views import AUDIT_GAPS
from waypost._protocol.native.commands import (
    PutApplication,
)
from waypost._protocol.problems import NodeProblem
from waypost._server.catalog.state import Applied
from waypost._server.registry.audit.line_files import LineFiles, time_of
from waypost._server.registry.audit.records import (
    Description,
    describe_command,
    describe_declaration,
)
from waypost.model import Revision

FOLDER: Final = "audit"
_ABOUT_MAX: Final = 32
"""The maximum number of subjects, such as key names, in one access log record.

The limit keeps the lines of the log short.
"""
_ABOUT_CHARS_MAX: Final = 200
"""The maximum length of a subject. Subjects come from clients, so longer ones are truncated."""
_encode_lines = msgspec.json.Encoder().encode_lines


class _AccessLine(msgspec.Struct, gc=False):
    """An access log entry that counts the events of one kind for one identity in one minute.

    The time, protocol and address are taken from the first of these events.
    """

    time: str
    by: str
    protocol: str
    address: str
    what: str
    count: int = 0
    about: list[str] = []


class _Line(msgspec.Struct, gc=False):
    """A line of the audit log, which describes one write.

    ``by`` is the name of the author, and ``did`` has one record for each command.
    """

    time: str
    revision: Revision
    by: str
    protocol: str
    address: str
    did: list[Description]


class AuditTrail:
    """The audit log and the access log of one node.

    The event loop only collects lines in memory. ``tick`` passes them to a single writer thread,
    which runs its jobs in order.
    """

    def __init__(self, data_dir: str, wall_ms: Callable[[], int]) -> None:
        """Open the existing files and resume after the last recorded revision."""
        self._wall_ms = wall_ms
        self._disk = ThreadPoolExecutor(1, "waypost-audit")
        self._audit_log = LineFiles(Path(data_dir) / FOLDER, _gaps_line)
        self._access_log = LineFiles(Path(data_dir) / FOLDER / "access")
        self._recorded_revision: Revision = self._audit_log.last_revision_at_start
        """The revision up to which earlier runs of the node have recorded the entries.

        A node replays its log at startup, and must not record those entries again.
        """
        self._unwritten_lines: list[bytes] = []
        """The encoded lines that wait for the next ``tick``, with one chunk per log entry."""
        self._access_lines: dict[tuple[str, str], _AccessLine] = {}
        """The access records that have not been written yet, by identity and kind of event."""
        self._minute = wall_ms() // 60_000
        """The current minute since the Unix epoch. Each new minute writes the access records."""

    def resume(self, last: Revision) -> None:
        """Make sure that every entry after ``last``, the end of the replicated log, is recorded.

        The last line of the audit log may be damaged and name a revision above ``last``. Without
        this call, ``applied`` would then skip all entries up to that revision.
        """
        self._recorded_revision = min(self._recorded_revision, last)

    def applied(self, revision: Revision, applied: Applied) -> None:
        """Record the writes of a log entry that are attributed to a principal."""
        if revision <= self._recorded_revision:
            return

        time = time_text(applied.entry.wall_ms)
        lines: list[_Line] = []
        for by, commands, outcomes in applied.attributed:
            # The outcome of a PutApplication is 0 if it has changed nothing of substance.
            is_deploy_heartbeat = outcomes == [0] and type(commands[0]) is PutApplication
            if not is_deploy_heartbeat:
                did = list(map(describe_command, commands, outcomes))
                lines.append(_Line(time, revision, by.name, by.protocol, by.address, did))

        # Each declaration that the log entry has changed gets a line of its own.
        for author, source, change, entry in applied.configured:
            if author.name:
                record = describe_declaration(source, change, entry)
                line = _Line(time, revision, author.name, author.protocol, author.address, [record])
                lines.append(line)

        self._unwritten_lines.append(_encode_lines(lines))

    def saw(self, by: str, what: str, protocol: str, address: str, about: str) -> None:
        """Count an event in the access log.

        ``by`` is the identity, and ``what`` is the kind of event, such as "log-in". ``about`` is
        the subject of the event, such as the name of a key, or "" if it has none.
        """
        record = self._access_lines.get((by, what))
        if record is None:
            time = time_text(self._wall_ms())
            record = self._access_lines[by, what] = _AccessLine(time, by, protocol, address, what)
        record.count += 1

        about = about[:_ABOUT_CHARS_MAX]
        if about and len(record.about) < _ABOUT_MAX and about not in record.about:
            record.about.append(about)

    def tick(self) -> None:
        """Pass pending lines to the writer thread.

        If a crash loses some audit lines, the node recreates them when it replays the replicated
        log.
        """
        if self._unwritten_lines:
            self._disk.submit(self._audit_log.append, self._unwritten_lines)
            self._unwritten_lines = []
            # Only a successful append clears a failure, and the access log is written rarely.
            # Test whether it works again by appending an empty chunk, which adds no line.
            if self._access_log.failure:
                self._disk.submit(self._access_log.append, [b""])

        minute = self._wall_ms() // 60_000
        if minute != self._minute:
            self._minute = minute
            self._write_access_log()

    def problems(self) -> Iterator[NodeProblem]:
        """Yield a problem if the latest lines could not be written."""
        failure = self._audit_log.failure or self._access_log.failure
        if failure:
            message = (
                f"Audit lines are being lost ({failure}). Check the free space and the "
                "permissions of the data directory."
            )
            yield NodeProblem("AuditLogFailing", "error", message)

    def _write_access_log(self) -> None:
        records = list(self._access_lines.values())
        self._access_lines = {}
        if records:
            self._disk.submit(self._access_log.append, [_encode_lines(records)])

    def close(self) -> None:
        """Flush all pending lines and stop the writer thread."""
        self.tick()
        self._write_access_log()
        self._disk.shutdown()

    def lines(self, since: str, *, newest_first: bool = False) -> Iterator[bytes]:
        """Return the audit log from the time ``since`` onward, in chunks of complete lines.

        The iterator may be consumed on another thread.
        """
        self.tick()
        return self._audit_log.lines(since, self._submitted_writes(), newest_first=newest_first)

    def access_log(self, since: str) -> Iterator[bytes]:
        """Return the access log from the time ``since`` onward, in chunks of complete lines."""
        self._write_access_log()
        return self._access_log.lines(since, self._submitted_writes())

    def _submitted_writes(self) -> Future[None]:
        """Return a future that completes when the writer thread has finished its current jobs."""
        return self._disk.submit(lambda: None)  # The jobs run in order, so this one ends last.


def _gaps_line(last: bytes) -> bytes:
    """Build the line that records that the audit log is incomplete up to the line ``last``."""
    match = re.search(rb'"revision":(\d+)', last)
    revision = int(match[1]) if match else 0
    did: list[Description] = [{"what": AUDIT_GAPS}]
    return _encode_lines([_Line(time_of(last), revision, by="", protocol="", address="", did=did)])


def time_text(unix_ms: int) -> str:
    """Format a Unix time in milliseconds as ISO 8601 text, which sorts chronologically."""
    return f"{_second_text(unix_ms // 1000)}.{unix_ms % 1000:03}Z"


@lru_cache(1)
def _second_text(unix_s: int) -> str:
    return datetime.fromtimestamp(unix_s, UTC).isoformat().removesuffix("+00:00")
