"""Record logs, or apply them, with whichever build this process imports.

``record FILE`` runs the catalog's tests in the current directory, and saves the entries that they
apply. ``replay FILE VERSION`` prints the results of those entries. A release runs this script too,
so it must not depend on this build's ``tests``.
"""

import contextlib
import hashlib
import importlib
import json
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, get_args

import msgspec
import pytest

from waypost._server.catalog import apply
from waypost._server.catalog.snapshot_format import dump
from waypost._server.catalog.state import Applied, Catalog

try:
    from waypost._base.protocol.access.identities import OPERATOR
    from waypost._base.protocol.native.commands import (
        ActFor,
        Command,
        LogBatch,
        Refused,
        decode_batch,
    )
except ModuleNotFoundError:  # Up to 1.1
    from waypost._protocol.access.identities import OPERATOR
    from waypost._protocol.native.commands import ActFor, Command, LogBatch, Refused, decode_batch

_ENTRIES_MAX: Final = 200
"""The entries that are kept of one log. Longer logs only fill a table up to its limit."""
_LOG_BYTES_MAX: Final = 256 << 10
_SHUFFLED_LOGS: Final = 20
_HEADER_BYTES: Final = 8
_BULK_FRAME: Final = 4
"""The tag of the snapshot frame that has the refusals of recent writes."""


def record(path: Path) -> None:
    logs: dict[Catalog, list[bytes]] = {}
    apply_entry = apply.apply_entry

    def apply_and_record(catalog: Catalog, index: int, batch: LogBatch) -> Applied:
        if catalog.revision == 0:
            logs[catalog] = []
        applied = apply_entry(catalog, index, batch)
        if catalog in logs and len(logs[catalog]) < _ENTRIES_MAX:
            with contextlib.suppress(msgspec.ValidationError):  # A test may invent a command.
                entry = msgspec.msgpack.encode(batch)
                decode_batch(entry)
                logs[catalog].append(entry)
        return applied

    pytest.MonkeyPatch().setattr(apply, "apply_entry", apply_and_record)
    options = ["-q", "--noconftest", "-p", "_hypothesis_pytestplugin", "-m", "not hypothesis"]
    assert pytest.main([*options, "-W", "ignore", "tests/unit/server/catalog"]) == 0

    _apply_every_command()

    small_logs = {tuple(log) for log in logs.values() if sum(map(len, log)) <= _LOG_BYTES_MAX}
    path.write_bytes(msgspec.msgpack.encode(sorted(small_logs)))


def _apply_every_command() -> None:
    """Apply a sample of each command in random orders, as some have no test at this level."""
    samples = importlib.import_module("tests.unit.server.catalog.test_permissions").COMMANDS
    commands = [samples[kind][0] for kind in get_args(Command) if kind is not ActFor]

    for seed in range(_SHUFFLED_LOGS):
        catalog = Catalog()
        shuffled = random.Random(seed).sample(2 * commands, 2 * len(commands))
        for index, command in enumerate(shuffled, 1):
            batch = LogBatch(index * 1_000, [[ActFor(OPERATOR, 0), command]])
            apply.apply_entry(catalog, index, batch)


def replay(log: list[bytes], version: int) -> Iterator[dict[str, Any]]:
    """Yield the outcomes of each entry, and the hash of each kind of frame in the next snapshot."""
    catalog = Catalog(version=version)
    for index, entry in enumerate(log, 1):
        batch = decode_batch(entry)
        outcomes = apply.apply_entry(catalog, index, batch).outcomes
        result = {
            "commands": [[type(command).__name__ for command in part] for part in batch.parts],
            "outcomes": [list(map(_describe, write)) for write in outcomes],
        }
        yield result | _hash_frames(b"".join(dump(catalog)))


def _describe(outcome: object) -> str:
    """Describe an outcome. The wording of a refusal may change, so only its code counts."""
    return outcome.code if isinstance(outcome, Refused) else repr(outcome)


def _hash_frames(snapshot: bytes) -> dict[str, Any]:
    hashes: dict[str, Any] = {}
    start = 0
    while start < len(snapshot):
        end = start + _HEADER_BYTES + int.from_bytes(snapshot[start : start + 4], "big")
        frame = snapshot[start + _HEADER_BYTES : end]
        tag = frame[3] if frame[0] == 0xDC else frame[1]  # A long array has a longer header.
        if tag == _BULK_FRAME:
            frame = _without_messages(frame)
        key = f"frames with the tag {tag}"
        hashes[key] = hashlib.sha256(hashes.get(key, "").encode() + frame).hexdigest()[:12]
        start = end
    return hashes


def _without_messages(frame: bytes) -> bytes:
    kind = tuple[int, list[tuple[str, int, list[int | bytes | Refused]]]]
    _, writes = msgspec.msgpack.decode(frame, type=kind)
    described = [(client, seq, list(map(_describe, outcomes))) for client, seq, outcomes in writes]
    return msgspec.msgpack.encode(described)


if __name__ == "__main__":
    if sys.argv[1] == "record":
        record(Path(sys.argv[2]))
    else:
        saved = msgspec.msgpack.decode(Path(sys.argv[2]).read_bytes(), type=list[list[bytes]])
        json.dump([list(replay(log, int(sys.argv[3]))) for log in saved], sys.stdout)
