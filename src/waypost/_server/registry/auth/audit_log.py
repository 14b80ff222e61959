"""The audit trail: who changed what, one line of JSON for each write, in files beside the log.

The lines are made when an entry is applied, from what the entry says.  So all nodes have the same
ones, whoever is asked.  What was written while a node took over the whole state of another one is
missing in its files.

A write is in the trail if the log says for whom it is: that is so for everybody who shows a token,
and for everybody at all while tokens are asked for.  The values of keys, and the hashes of tokens,
are left out.

Log-ins, refusals and reads of keys do not go through the log.  These *sightings* have files of
their own at the node that saw them, with one line for each identity and minute, so that nobody can
flood the trail with them.
"""

import json
import logging
import os
import re
from bisect import bisect
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import accumulate
from pathlib import Path
from typing import Any, Final

import msgspec

from waypost._protocol.commands import Command, Operation, Outcome, Refused, Register, Transact
from waypost._protocol.identities import Grants
from waypost._server.catalog.state import Applied
from waypost.model import Revision

log = logging.getLogger("waypost.audit")

FOLDER: Final = "audit"
FILE_BYTES_MAX: Final = 16 << 20
FILES_MAX: Final = 8
_CHUNK_BYTES: Final = 1 << 20
_LAST_BYTES: Final = 8 << 20
"""Within these, a file has a whole line."""
_ABOUT_MAX: Final = 32
_ABOUT_CHARS_MAX: Final = 200
_encode_lines = msgspec.json.Encoder().encode_lines
_STORED_NAMES: Final = {"add-credential": "add-proof", "expire-credentials": "end-proofs"}
"""Audit files keep these original names, so that nodes of different versions write the same."""
_WORDS: Final = re.compile(r"(?<=[a-z])(?=[A-Z])")
_LOGGED_FIELDS: Final = (
    *("service", "id", "host", "port", "node", "health", "check_id"),
    *("key", "is_prefix", "verb", "name", "grants", "is_enforced", "fingerprint", "epoch"),
)
"""The fields of commands that say what they are about, and hold no secret."""
_WITH_FURTHER: Final = ("register", "instance", "entry")
"""The fields of commands in which there are more of these."""


class _AccessRecord(msgspec.Struct, gc=False):
    """What one identity did within a minute; the time and the place are those of the first time."""

    time: str
    by: str
    protocol: str = msgspec.field(name="door")
    address: str
    what: str
    count: int = 0
    about: list[str] = []


class _Line(msgspec.Struct, gc=False):
    time: str
    revision: Revision
    by: str
    protocol: str = msgspec.field(name="door")
    address: str
    did: list[dict[str, Any]]


class AuditTrail:
    """The trail of one node."""

    def __init__(self, data_dir: str, wall_ms: Callable[[], int]) -> None:
        """Go on after the last line that is there."""
        self._wall_ms = wall_ms
        self._disk = ThreadPoolExecutor(1, "waypost-audit")
        self._changes = _LineFiles(Path(data_dir) / FOLDER)
        self._access_log = _LineFiles(Path(data_dir) / FOLDER / "sightings")
        self._last: Revision = json.loads(self._changes.last_at_start or "{}").get("revision", 0)
        self._unwritten: list[bytes] = []
        self._seen: dict[tuple[str, str], _AccessRecord] = {}
        self._minute = wall_ms() // 60_000

    def applied(self, revision: Revision, applied: Applied) -> None:
        """Add the writes of an entry that say for whom they are."""
        if revision > self._last:
            time = time_text(applied.entry.wall_ms)
            lines = [
                _Line(
                    time,
                    revision,
                    by.name,
                    by.protocol,
                    by.address,
                    [*map(_describe, commands, came)],
                )
                for by, commands, came in applied.attributed
            ]
            self._unwritten.append(_encode_lines(lines))

    def saw(self, by: str, what: str, protocol: str, address: str, about: str) -> None:
        """Count a sighting."""
        seen = self._seen.get((by, what))
        if seen is None:
            time = time_text(self._wall_ms())
            seen = self._seen[by, what] = _AccessRecord(time, by, protocol, address, what)
        seen.count += 1
        about = about[:_ABOUT_CHARS_MAX]
        if about and len(seen.about) < _ABOUT_MAX and about not in seen.about:
            seen.about.append(about)

    def tick(self) -> None:
        """Give the disk what is due.  Changes that a crash loses here come from the log again."""
        if self._unwritten:
            self._disk.submit(self._changes.append, self._unwritten)
            self._unwritten = []
        if (minute := self._wall_ms() // 60_000) != self._minute:
            self._minute = minute
            self._write_access_log()

    def _write_access_log(self) -> None:
        seen, self._seen = list(self._seen.values()), {}
        if seen:
            self._disk.submit(self._access_log.append, [_encode_lines(seen)])

    def close(self) -> None:
        """Write what is left."""
        self.tick()
        self._write_access_log()
        self._disk.shutdown()

    def lines(self, since: str) -> Iterator[bytes]:
        """All changes from a moment on, in pieces of whole lines.  Another thread may read them."""
        self.tick()
        return self._changes.lines(since, self._disk.submit(lambda: None))

    def access_log(self, since: str) -> Iterator[bytes]:
        """The same for sightings."""
        self._write_access_log()
        return self._access_log.lines(since, self._disk.submit(lambda: None))


class _LineFiles:
    """The numbered files of one folder.  When there are too many, the oldest is dropped."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.last_at_start = self._repair()

    def lines(self, since: str, written: Future[None]) -> Iterator[bytes]:
        written.result()
        for path in self._files():
            with path.open("rb") as file:
                while chunk := file.read(_CHUNK_BYTES) + file.readline():
                    lines = (line for line in chunk.splitlines(True) if _time(line) >= since)
                    if found := b"".join(lines):
                        yield found

    def _files(self) -> list[Path]:
        """From the oldest to the newest."""
        return sorted(self._folder.glob("[0-9]" * 20 + ".jsonl"))

    def append(self, chunks: list[bytes]) -> None:
        """A disk that takes no lines stops neither the log nor the node."""
        try:
            while chunks:
                flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
                with os.fdopen(os.open(self._file_with_room(), flags, 0o600), "ab") as file:
                    room = FILE_BYTES_MAX - file.tell()
                    count = 1 + bisect(list(accumulate(map(len, chunks))), room)
                    file.write(b"".join(chunks[:count]))
                chunks = chunks[count:]
        except OSError as error:
            log.error("the audit trail lacks some lines: %s", error)

    def _file_with_room(self) -> Path:
        files = self._files()
        if files and files[-1].stat().st_size <= FILE_BYTES_MAX:
            return files[-1]
        self._folder.mkdir(0o700, parents=True, exist_ok=True)
        for oldest in files[: 1 - FILES_MAX]:
            oldest.unlink()
        return self._folder / f"{int(files[-1].stem) + 1 if files else 1:020}.jsonl"

    def _repair(self) -> bytes:
        """Remove a line that a power cut has left unfinished, and return the last whole one."""
        for path in reversed(self._files()):
            with path.open("r+b") as file:
                start = max(0, file.seek(0, os.SEEK_END) - _LAST_BYTES)
                file.seek(start)
                whole, newline, _ = file.read().rpartition(b"\n")
                file.truncate(start + len(whole + newline))
            if whole:
                return whole.rpartition(b"\n")[2]
        return b""


def _time(line: bytes) -> str:
    """The time of a line, which it begins with."""
    return line[len('{"time":"') :].partition(b'"')[0].decode()


def time_text(unix_ms: int) -> str:
    """A moment as lines have it, so that texts compare as times do."""
    timestamp = datetime.fromtimestamp(unix_ms / 1000, UTC)
    return timestamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _describe(command: Command | Operation, outcome: Outcome) -> dict[str, Any]:
    """What a command was about, and why it was refused if it was."""
    if type(command) is Register and type(outcome) is int and not command.instance.node:
        instance = command.instance  # most lines are these, and this is ten times as fast
        return {
            "what": "register",
            "service": instance.service,
            "id": instance.id,
            "host": instance.host,
            "port": instance.port,
            "health": command.health,
        }
    name = _WORDS.sub("-", type(command).__name__).lower()
    fields: dict[str, Any] = {"what": _STORED_NAMES.get(name, name)}
    if isinstance(command, Transact):
        fields["operations"] = [_describe(each, 0) for each in command.operations]
    if isinstance(outcome, Refused):
        fields["refused"] = outcome.code
    return fields | _fields(command)


def _granted(grants: Grants) -> dict[str, Any]:
    return {name: value for name, value in msgspec.structs.asdict(grants).items() if value}


def _fields(value: msgspec.Struct) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name in value.__struct_fields__:
        inner = getattr(value, name)
        if name in _WITH_FURTHER and inner is not None:
            found |= _fields(inner)
        elif name in _LOGGED_FIELDS and (inner or name == "is_enforced"):
            found[name] = _granted(inner) if isinstance(inner, Grants) else inner
    return found
