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
"""

import contextlib
import logging
import os
import re
from bisect import bisect
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime
from functools import cache, lru_cache
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any, Final

import msgspec

from waypost._consensus.storage.files import sync_file
from waypost._protocol.access.identities import Grants
from waypost._protocol.json_views import AUDIT_GAPS
from waypost._protocol.native.commands import (
    Apply,
    Command,
    ObtainToken,
    Operation,
    Outcome,
    Override,
    PutApplication,
    Refused,
    Register,
    SetRouting,
    Transact,
)
from waypost._protocol.native.declarations import (
    DeclaredService,
    DeclaredWorker,
    Entry,
    EntryChange,
    key_text,
)
from waypost._protocol.problems import NodeProblem
from waypost._protocol.routing.rules import RoutingRule, event_of, witnesses_of
from waypost._server.catalog.state import Applied
from waypost._server.registry.audit.retention import copy_fairly
from waypost.model import Revision

log = logging.getLogger("waypost.audit")

FOLDER: Final = "audit"
FILE_BYTES_MAX: Final = 16 << 20
"""The file size at which a new log file is started.

Files are small so that merging the two oldest files is quick and discards little of the log.
"""
FILES_MAX: Final = 8
"""The number of files to retain, which limits each log to about 128 MiB of disk space."""
_CHUNK_BYTES: Final = 1 << 20
"""The read size for exporting a log, so that a whole file is never held in memory."""
_LAST_BYTES: Final = 8 << 20
"""The number of bytes at the end of a file that are searched for the last complete line.

The value is larger than the longest possible line.
"""
_ABOUT_MAX: Final = 32
"""The maximum number of subjects, such as key names, in one access log record.

The limit keeps the lines of the log short.
"""
_ABOUT_CHARS_MAX: Final = 200
"""The maximum length of a subject. Subjects come from clients, so longer ones are truncated."""
_encode_lines = msgspec.json.Encoder().encode_lines
_WORDS: Final = re.compile(r"(?<=[a-z])(?=[A-Z])")
"""Matches the boundaries between the words of a class name such as ``SetHealth``."""
_LOGGED_FIELDS: Final = {
    *("service", "id", "host", "port", "node", "health", "check_id"),
    *("key", "is_prefix", "verb", "name", "grants", "is_enforced", "fingerprint", "epoch"),
    *("subject", "issuer", "audience", "claims", "failure"),
    *("namespace", "is_drained"),
}
"""The command fields that are written to the audit log. These fields contain no secrets."""
_NESTED_FIELDS: Final = ("register", "instance", "entry", "trust_rule")
"""The command fields that hold nested structs, which are also searched for ``_LOGGED_FIELDS``."""
_LOGGED_IF_FALSE: Final = ("is_enforced", "is_drained")
"""The switches, which are logged even when they are turned off. Other empty fields are omitted."""


class _AccessRecord(msgspec.Struct, gc=False):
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
    did: "list[_Registration | dict[str, Any]]"


class _Registration(msgspec.Struct, gc=False, omit_defaults=True):
    """The record of a successful ``Register``, in the field order of ``_fields``."""

    what: str
    service: str
    id: str
    host: str
    port: int
    node: str = ""
    health: str = ""


class _LineStart(msgspec.Struct, gc=False):
    """The fields that are decoded to validate a line. Access log lines have no revision."""

    time: str
    revision: Revision = 0


_decode_line = msgspec.json.Decoder(_LineStart).decode


class AuditTrail:
    """The audit log and the access log of one node.

    The event loop only collects lines in memory. ``tick`` passes them to a single writer thread,
    which runs its jobs in order.
    """

    def __init__(self, data_dir: str, wall_ms: Callable[[], int]) -> None:
        """Open the existing files and resume after the last recorded revision."""
        self._wall_ms = wall_ms
        self._disk = ThreadPoolExecutor(1, "waypost-audit")
        self._changes = _LineFiles(Path(data_dir) / FOLDER, _gaps_line)
        """The files of the audit log."""
        self._access_log = _LineFiles(Path(data_dir) / FOLDER / "access")
        self._last: Revision = self._changes.last_at_start
        """The revision up to which earlier runs of the node have recorded the entries.

        A node replays its log at startup, and must not record those entries again.
        """
        self._unwritten: list[bytes] = []
        """The encoded lines that wait for the next ``tick``, with one chunk per log entry."""
        self._seen: dict[tuple[str, str], _AccessRecord] = {}
        """The access records that have not been written yet, by identity and kind of event."""
        self._minute = wall_ms() // 60_000
        """The current minute since the Unix epoch. ``_seen`` is written when it changes."""

    def resume(self, last: Revision) -> None:
        """Make sure that every entry after ``last``, the end of the replicated log, is recorded.

        A damaged line may name a higher revision, and ``applied`` would skip all entries up to that
        one.
        """
        self._last = min(self._last, last)

    def applied(self, revision: Revision, applied: Applied) -> None:
        """Record the writes of a log entry that are attributed to a principal."""
        if revision <= self._last:
            return

        time = time_text(applied.entry.wall_ms)
        lines: list[_Line] = []
        for by, commands, outcomes in applied.attributed:
            # The outcome of a PutApplication is 0 if it has changed nothing of substance.
            is_deploy_heartbeat = outcomes == [0] and type(commands[0]) is PutApplication
            if not is_deploy_heartbeat:
                did = list(map(_describe, commands, outcomes))
                lines.append(_Line(time, revision, by.name, by.protocol, by.address, did))

        # Each declaration that the log entry has changed gets a line of its own.
        for author, source, change, entry in applied.configured:
            if author.name:
                fields = _entry_fields(source, change, entry)
                line = _Line(time, revision, author.name, author.protocol, author.address, [fields])
                lines.append(line)

        self._unwritten.append(_encode_lines(lines))

    def saw(self, by: str, what: str, protocol: str, address: str, about: str) -> None:
        """Count an event in the access log.

        ``by`` is the identity, and ``what`` is the kind of event, such as "log-in". ``about`` is
        the subject of the event, such as the name of a key, or "" if it has none.
        """
        record = self._seen.get((by, what))
        if record is None:
            time = time_text(self._wall_ms())
            record = self._seen[by, what] = _AccessRecord(time, by, protocol, address, what)
        record.count += 1

        about = about[:_ABOUT_CHARS_MAX]
        if about and len(record.about) < _ABOUT_MAX and about not in record.about:
            record.about.append(about)

    def tick(self) -> None:
        """Pass pending lines to the writer thread.

        If a crash loses some audit lines, the node recreates them when it replays the replicated
        log.
        """
        if self._unwritten:
            self._disk.submit(self._changes.append, self._unwritten)
            self._unwritten = []
            # Only a successful append clears a failure, and the access log is written rarely.
            # Append an empty chunk, which opens the file without adding a line.
            if self._access_log.failure:
                self._disk.submit(self._access_log.append, [b""])

        if (minute := self._wall_ms() // 60_000) != self._minute:
            self._minute = minute
            self._write_access_log()

    def problems(self) -> Iterator[NodeProblem]:
        """Yield a problem if the latest lines could not be written."""
        if failure := self._changes.failure or self._access_log.failure:
            message = (
                f"Audit lines are being lost ({failure}). Check the free space and the "
                "permissions of the data directory."
            )
            yield NodeProblem("AuditLogFailing", "error", message)

    def _write_access_log(self) -> None:
        records = list(self._seen.values())
        self._seen = {}
        if records:
            self._disk.submit(self._access_log.append, [_encode_lines(records)])

    def close(self) -> None:
        """Flush all pending lines and stop the writer thread."""
        self.tick()
        self._write_access_log()
        self._disk.shutdown()

    def lines(self, since: str) -> Iterator[bytes]:
        """Return the audit log from the time ``since`` onward, in chunks of complete lines.

        The iterator may be consumed on another thread.
        """
        self.tick()
        return self._changes.lines(since, self._submitted_writes())

    def access_log(self, since: str) -> Iterator[bytes]:
        """Return the access log from the time ``since`` onward, in chunks of complete lines."""
        self._write_access_log()
        return self._access_log.lines(since, self._submitted_writes())

    def _submitted_writes(self) -> Future[None]:
        """Return a future that completes when the writer thread has finished its current jobs."""
        return self._disk.submit(lambda: None)  # The jobs run in order, so this one ends last.


class _LineFiles:
    """A directory of numbered log files. The oldest two are merged when there are too many.

    A merge drops lines until the rest fits in one file (see ``retention``). The merged file has
    *gaps* if lines are missing after the first line that was kept.
    """

    def __init__(self, folder: Path, gaps_line: Callable[[bytes], bytes] | None = None) -> None:
        """Open a directory. ``gaps_line`` builds the last line of a merged file that has gaps."""
        self._folder = folder
        self.failure = ""
        """The reason why the latest append failed, or "" if it succeeded."""
        self._gaps_line = gaps_line
        self.last_at_start = self._repair()
        """The revision of the last intact line when the directory was opened, or 0."""

    def lines(self, since: str, written: Future[None]) -> Iterator[bytes]:
        """Wait for ``written``, then yield the intact lines from the time ``since`` onward."""
        written.result()
        for path in self._files():
            with path.open("rb") as file:
                # ``readline`` completes the line in which the chunk would otherwise end.
                while chunk := file.read(_CHUNK_BYTES) + file.readline():
                    recent = [line for line in chunk.splitlines(True) if _time(line) >= since]
                    intact = [line for line in recent if _parse(line) is not None]
                    if intact:
                        yield b"".join(intact)

    def _files(self) -> list[Path]:
        """Return the log files, oldest first."""
        return sorted(self._folder.glob("[0-9]" * 20 + ".jsonl"))

    def append(self, chunks: list[bytes]) -> None:
        """Append lines. Disk errors are only recorded, because they must not stop the node."""
        try:
            while chunks:
                flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
                with os.fdopen(os.open(self._file_with_room(), flags, 0o600), "ab") as file:
                    room = FILE_BYTES_MAX - file.tell()
                    end_offsets = list(accumulate(map(len, chunks)))
                    # Write the chunks that fit and one more, so that the file becomes full and
                    # the next iteration starts a new one.
                    count = bisect(end_offsets, room) + 1
                    file.write(b"".join(chunks[:count]))
                chunks = chunks[count:]
            self.failure = ""
        except OSError as error:
            if not self.failure:
                log.error("Some audit lines could not be written: %s", error)
            self.failure = str(error)

    def _file_with_room(self) -> Path:
        """Return the file to append to. If a new one is needed, first merge the excess files."""
        files = self._files()
        if files and files[-1].stat().st_size <= FILE_BYTES_MAX:
            return files[-1]

        self._folder.mkdir(0o700, parents=True, exist_ok=True)
        # The limit must cover the new file and one file into which the oldest ones are merged.
        untouched_count = FILES_MAX - 2
        oldest = files[:-untouched_count]
        for older, newer in pairwise(oldest):
            self._merge(older, newer)

        number = int(files[-1].stem) + 1 if files else 1
        return self._folder / f"{number:020}.jsonl"

    def _merge(self, older: Path, newer: Path) -> None:
        """Replace two files with one, whose space is shared fairly among the identities."""
        merged = self._folder / "merging"
        try:
            flags = os.O_WRONLY | os.O_TRUNC | os.O_CREAT
            with os.fdopen(os.open(merged, flags, 0o600), "wb") as file:
                last_line = copy_fairly((older, newer), file, FILE_BYTES_MAX)
                has_gaps = bool(last_line)  # ``copy_fairly`` returns b"" if there are no gaps.
                if has_gaps and self._gaps_line is not None:
                    file.write(self._gaps_line(last_line))
                file.flush()
                sync_file(file.fileno())
            merged.replace(newer)
        finally:
            merged.unlink(missing_ok=True)
        older.unlink()

    def _repair(self) -> Revision:
        """Truncate a partial line left by a power failure, and return the last intact revision."""
        for path in reversed(self._files()):
            with path.open("rb") as file:
                start = max(0, file.seek(0, os.SEEK_END) - _LAST_BYTES)
                file.seek(start)
                *lines, partial = file.read().split(b"\n")
                if partial:
                    with contextlib.suppress(OSError):  # The file system may be read-only.
                        os.truncate(path, file.tell() - len(partial))

            for line in reversed(lines):
                if (parsed := _parse(line)) is not None:
                    return parsed.revision
                log.warning("Ignoring a damaged line in %s.", path)
        return 0


def _parse(line: bytes) -> _LineStart | None:
    """Return the first fields of a line, or None if the line is damaged."""
    try:
        return _decode_line(line.decode())
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None


def _gaps_line(last: bytes) -> bytes:
    """Build the line that records that the audit log is incomplete up to the line ``last``."""
    match = re.search(rb'"revision":(\d+)', last)
    revision = int(match[1]) if match else 0
    did: list[Any] = [{"what": AUDIT_GAPS}]
    return _encode_lines([_Line(_time(last), revision, by="", protocol="", address="", did=did)])


def _time(line: bytes) -> str:
    """Extract the timestamp from the start of a line."""
    return line[len('{"time":"') :].partition(b'"')[0].decode(errors="replace")


def time_text(unix_ms: int) -> str:
    """Format a Unix time in milliseconds as ISO 8601 text, which sorts chronologically."""
    return f"{_second_text(unix_ms // 1000)}.{unix_ms % 1000:03}Z"


@lru_cache(1)
def _second_text(unix_s: int) -> str:
    return datetime.fromtimestamp(unix_s, UTC).isoformat().removesuffix("+00:00")


def _describe(command: Command | Operation, outcome: Outcome) -> _Registration | dict[str, Any]:
    """Build the audit record for a command, including the error code if it was rejected."""
    if type(command) is Register and type(outcome) is int:
        # This is a fast path for a successful registration, the most common write. It is about
        # ten times faster than the generic code below. An instance on a node takes it only if
        # both would produce the same line. The generic code would add a name, and would omit an
        # empty host or port.
        instance = command.instance
        if not instance.node or (instance.host and instance.port and not instance.name):
            return _Registration(
                "register",
                instance.service,
                instance.id,
                instance.host,
                instance.port,
                instance.node,
                command.health,
            )

    fields: dict[str, Any] = {"what": _name_of(type(command))}
    if isinstance(command, Transact):
        # A refusal is recorded for the whole transaction, so each operation gets the neutral
        # outcome 0.
        fields["operations"] = [_describe(operation, 0) for operation in command.operations]
    elif isinstance(command, Override):
        fields |= _override_fields(command)
    elif isinstance(command, SetRouting):
        fields |= _rule_fields(command.rule)
    elif isinstance(command, Apply):
        fields["source"] = command.source
    elif isinstance(command, PutApplication):
        fields |= _application_fields(command)
    elif isinstance(command, ObtainToken):
        fields["holder"] = command.holder

    if isinstance(outcome, Refused):
        fields["refused"] = outcome.code
    return fields | _fields(command)


def _override_fields(command: Override) -> dict[str, Any]:
    values = command.values
    fields: dict[str, Any] = {}
    if values.weight is not None:
        fields["weight"] = values.weight
    if values.enabled is not None:
        fields["enabled"] = values.enabled
    if values.why:
        fields["why"] = values.why
    if values.meta:
        fields["meta"] = list(values.meta)  # The values may contain secrets, so log only the keys.
    if command.reset:
        fields["reset"] = list(command.reset)
    return fields


def _application_fields(command: PutApplication) -> dict[str, Any]:
    fields: dict[str, Any] = {"source": command.record.source, "deploy": command.record.deploy}
    if command.departures:
        fields["departures"] = [
            f"{departure.program} on {departure.machine}" for departure in command.departures
        ]
    return fields


def _entry_fields(source: str, change: EntryChange, entry: Entry | None) -> dict[str, Any]:
    """Build the audit record for a change to a declared entry, such as a service."""
    fields: dict[str, Any] = {"what": f"{change.action}-entry", "entry": key_text(change.key)}
    match entry:
        case DeclaredService(rollout=plan):
            fields["min_instances"] = entry.min_instances
            if entry.mtls is not None:
                fields["mtls"] = entry.mtls
            if entry.calls is not None:
                fields["calls"] = msgspec.to_builtins(entry.calls)
            if plan is not None:
                # The URLs of webhooks may contain secrets.
                plan = msgspec.structs.replace(plan, check_url="", notify_url="")
                fields |= {"rollout": msgspec.to_builtins(plan), "automatic": entry.automatic}
        case DeclaredWorker():
            fields["min_instances"] = entry.min_instances
        case Grants():
            fields["grants"] = _granted(entry)
        case None:
            pass
        case _:
            fields |= _fields(entry)

    fields["source"] = source
    if change.owner:
        fields["taken_from"] = change.owner.name
    return fields


def _rule_fields(rule: RoutingRule | None) -> dict[str, Any]:
    if rule is None:
        return {"removed": True}
    fields: dict[str, Any] = {"shares": rule.shares}

    if (rollout := rule.rollout) is not None:
        fields |= {"rollout": rollout.version, "state": event_of(rule), "step": rollout.step}
        if rollout.label:
            fields["label"] = rollout.label
        if rollout.why:
            fields["why"] = rollout.why
        fields |= witnesses_of(rule)
    return fields


@cache
def _name_of(kind: type) -> str:
    """Return the name of a command in the log, such as "set-health" for ``SetHealth``."""
    return _WORDS.sub("-", kind.__name__).lower()


def _granted(grants: Grants) -> dict[str, Any]:
    """Return the grants that are not empty, by name."""
    return {name: value for name, value in msgspec.structs.asdict(grants).items() if value}


@cache
def _searched_fields(kind: type[msgspec.Struct]) -> list[str]:
    """Return the fields of a struct that ``_fields`` must read, in the order of declaration."""
    return [name for name in kind.__struct_fields__ if name in {*_NESTED_FIELDS, *_LOGGED_FIELDS}]


def _fields(value: msgspec.Struct) -> dict[str, Any]:
    """Collect the ``_LOGGED_FIELDS`` of a struct and of its nested structs in one flat dict."""
    fields: dict[str, Any] = {}
    for name in _searched_fields(type(value)):
        inner = getattr(value, name)
        if name in _NESTED_FIELDS and inner is not None:
            fields |= _fields(inner)
        elif name in _LOGGED_FIELDS and (inner or name in _LOGGED_IF_FALSE):
            fields[name] = _granted(inner) if isinstance(inner, Grants) else inner

    return fields
