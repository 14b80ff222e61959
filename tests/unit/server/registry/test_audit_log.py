"""The audit trail records each change exactly once, and is identical on every node."""

import contextlib
import json
import os
from pathlib import Path
from typing import Any

import msgspec
import pytest

from tests.support.steps import count_steps
from tests.unit.server.catalog.feed import Feed
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.json_views import AUDIT_GAPS
from waypost._base.protocol.native.commands import (
    ActFor,
    AddCredential,
    Command,
    Deregister,
    DropKey,
    LogBatch,
    OperatorValues,
    Override,
    PutIdentity,
    PutKey,
    Register,
    Transact,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.state import Applied
from waypost._server.registry.audit import line_files
from waypost._server.registry.audit import trail as audit_log
from waypost._server.registry.audit import trail as records
from waypost._server.registry.audit.line_files import copy_fairly
from waypost._server.registry.audit.trail import AuditTrail, time_text
from waypost.model import Instance

BY = ActFor("operator", 0, "http", "10.0.0.7")
SECRET = b"secret value"
WALL_MS = 1_700_000_000_123


def entries(count: int, size: int = 1) -> list[tuple[int, Applied]]:
    """Apply ``count`` entries that each contain ``size`` registrations."""
    feed = Feed()
    applied_entries = []
    for index in range(1, count + 1):
        instance = Instance(service="orders", id=f"i{index}", host="10.0.0.1", port=80)
        batch = LogBatch(1, [[BY, *[Register(instance)] * size]], wall_ms=WALL_MS + index)
        applied_entries.append((index, apply_entry(feed.catalog, index, batch)))
    return applied_entries


def audit_lines(directory: Path, since: str = "") -> list[dict[str, Any]]:
    with contextlib.closing(AuditTrail(str(directory), lambda: WALL_MS)) as trail:
        return [json.loads(line) for chunk in trail.lines(since) for line in chunk.splitlines()]


def test_line_has_actor_address_time_and_commands_but_no_secret(
    tmp_path: Path,
) -> None:
    instance = Instance(service="orders", id="i1", host="10.0.0.1", port=80, meta={"a": "x" * 99})
    part = [
        BY,
        Register(instance, health="warning"),
        PutIdentity("pay", Grants(register=("pay",)), SECRET),
        AddCredential("pay", SECRET, 0),
        Transact([PutKey("db/password", SECRET)]),
        Deregister("orders", "i2"),
    ]
    trail = AuditTrail(str(tmp_path), lambda: WALL_MS)

    trail.applied(9, apply_entry(Feed().catalog, 9, LogBatch(1, [part], wall_ms=WALL_MS)))
    trail.close()

    (line,) = audit_lines(tmp_path)
    did = line.pop("did")
    assert line == {
        "time": "2023-11-14T22:13:20.123Z",
        "revision": 9,
        "by": "operator",
        "protocol": "http",
        "address": "10.0.0.7",
    }
    assert did[0] == {
        "what": "register",
        "service": "orders",
        "id": "i1",
        "host": "10.0.0.1",
        "port": 80,
        "health": "warning",
    }
    assert did[1] == {"what": "put-identity", "name": "pay", "grants": {"register": ["pay"]}}
    assert [each["what"] for each in did[2:4]] == ["add-credential", "transact"]
    assert did[3]["operations"] == [{"what": "put-key", "key": "db/password"}]
    assert did[4] == {
        "what": "deregister",
        "service": "orders",
        "id": "i2",
        "refused": "unknown-instance",
    }
    (file,) = (tmp_path / audit_log.FOLDER).iterdir()
    assert file.stat().st_mode & 0o777 == 0o600
    assert SECRET not in file.read_bytes()


@pytest.mark.parametrize(("port", "name"), [(80, ""), (0, ""), (80, "Orders")])
def test_fast_and_generic_descriptions_are_equal(port: int, name: str) -> None:
    command = Register(Instance("orders", "i1", "10.0.0.1", port, node="web-1", name=name))

    generic = {"what": "register"} | records._logged_fields(command)
    assert msgspec.json.encode(records.describe_command(command, 1)) == msgspec.json.encode(generic)


def test_registration_on_a_node_is_logged_with_the_node(tmp_path: Path) -> None:
    part = [BY, Register(Instance("orders", "i1", "10.0.0.1", 80, node="web-1"))]
    with contextlib.closing(AuditTrail(str(tmp_path), lambda: WALL_MS)) as trail:
        trail.applied(9, apply_entry(Feed().catalog, 9, LogBatch(1, [part], wall_ms=5)))

    (line,) = audit_lines(tmp_path)
    assert line["time"] == "1970-01-01T00:00:00.005Z"
    assert [*line["did"][0].values()] == [
        *("register", "orders", "i1", "10.0.0.1", 80, "web-1", "passing")
    ]


def test_override_is_logged_without_metadata_values(tmp_path: Path) -> None:
    values = OperatorValues(0.0, enabled=False, meta={"password": "hunter2"}, why="new disk")
    part = [
        BY,
        Register(Instance("orders", "i1", "10.0.0.1", 80)),
        Override("orders", "i1", values),
        Override("orders", "i1", OperatorValues(), ("enabled",)),
    ]
    with contextlib.closing(AuditTrail(str(tmp_path), lambda: WALL_MS)) as trail:
        trail.applied(9, apply_entry(Feed().catalog, 9, LogBatch(1, [part], wall_ms=WALL_MS)))

    (line,) = audit_lines(tmp_path)
    subject = {"what": "override", "service": "orders", "id": "i1"}
    assert line["did"][1:] == [
        subject | {"weight": 0, "enabled": False, "meta": ["password"], "why": "new disk"},
        subject | {"reset": ["enabled"]},
    ]


@pytest.mark.parametrize("torn", [b"", b'{"time":"2023-11-14T22:13:20.130Z","revi'])
def test_entries_replayed_after_a_restart_are_logged_once(tmp_path: Path, torn: bytes) -> None:
    applied_entries = entries(5)
    for last, replayed in ((3, applied_entries[:3]), (5, applied_entries)):
        trail = AuditTrail(str(tmp_path), lambda: WALL_MS)
        for revision, applied in replayed:
            trail.applied(revision, applied)
        trail.close()
        assert [line["revision"] for line in audit_lines(tmp_path)] == list(range(1, last + 1))
        (file,) = (tmp_path / audit_log.FOLDER).iterdir()
        with file.open("ab") as end:
            end.write(torn)


def test_rotation_keeps_the_newest_lines_searchable_by_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line_files, "FILE_BYTES_MAX", 1_000)
    monkeypatch.setattr(line_files, "FILES_MAX", 3)
    monkeypatch.setattr(line_files, "_CHUNK_BYTES", 100)
    trail = AuditTrail(str(tmp_path), lambda: WALL_MS)
    for revision, applied in entries(100):
        trail.applied(revision, applied)
    trail.close()

    retained = [line["revision"] for line in audit_lines(tmp_path)]
    assert 10 < len(retained) < 30
    assert retained == list(range(101 - len(retained), 101))
    assert [line["revision"] for line in audit_lines(tmp_path, time_text(WALL_MS + 95))] == [
        *range(95, 101)
    ]
    assert len(os.listdir(tmp_path / audit_log.FOLDER)) == 3


def test_directory_is_listed_again_only_when_the_newest_file_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "audit"
    files = line_files.LineFiles(folder)
    files.append([b"1\n"])
    with monkeypatch.context() as patch:
        patch.delattr(Path, "glob")
        files.append([b"2\n", b"3\n"])

    moved = folder.rename(tmp_path / "moved")
    files.append([b"4\n"])

    assert [path.read_bytes() for path in moved.iterdir()] == [b"1\n2\n3\n"]
    assert [path.read_bytes() for path in folder.iterdir()] == [b"4\n"]
    assert files.failure == ""


def test_denials_are_merged_per_identity_and_minute(tmp_path: Path) -> None:
    now_ms = [WALL_MS]
    with contextlib.closing(AuditTrail(str(tmp_path), lambda: now_ms[0])) as trail:
        for _ in range(2):
            for number in range(1_000):
                trail.saw("pay", "denied", "http", "10.0.0.7", f"GET /v1/kv/{number}")
                trail.tick()
            now_ms[0] += 60_000
            trail.tick()

        lines = b"".join(trail.access_log("")).splitlines()

    assert [json.loads(line)["count"] for line in lines] == [1_000, 1_000]
    assert max(map(len, lines)) < 1_000


@pytest.mark.slow
@pytest.mark.parametrize("flood", ["refused", "repeated", "distinct"])
def test_flood_of_writes_does_not_displace_other_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flood: str
) -> None:
    monkeypatch.setattr(line_files, "FILE_BYTES_MAX", 4_000)
    trail, feed = AuditTrail(str(tmp_path), lambda: WALL_MS), Feed()
    feed.one(PutIdentity("pay", Grants(), SECRET))
    pay = ActFor("pay", feed.catalog.identities.by_name["pay"].generation)
    writes: list[list[Command]] = [[BY, PutKey("by-admin", b"")], [pay, PutKey("by-pay", b"")]]
    for number in range(1_000):
        key = PutKey("same" if flood == "repeated" else str(number), b"")
        writes.append([pay, Deregister("a", str(number)) if flood == "refused" else key])
    for write in writes:
        feed.apply(*write)
        trail.applied(feed.catalog.revision, feed.last)
    trail.close()

    did = [line["did"][0] for line in audit_lines(tmp_path)]
    assert did[0]["key"] == "by-admin"
    assert did[1].get("key") == "by-pay" or flood == "distinct"
    assert did.count({"what": AUDIT_GAPS}) == 1
    sizes = [file.stat().st_size for file in (tmp_path / audit_log.FOLDER).iterdir()]
    assert len(sizes) == line_files.FILES_MAX
    assert max(sizes) < 4_500


@pytest.mark.slow
def test_flood_of_denials_does_not_displace_other_identities(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line_files, "FILE_BYTES_MAX", 2_000)
    with contextlib.closing(AuditTrail(str(tmp_path), lambda: WALL_MS)) as trail:
        trail.saw("ann", "log-in", "http", "10.0.0.7", "")
        for number in range(300):
            trail.saw("pay", "denied", "http", "10.0.0.7", str(number))
            trail.access_log("")

        assert b'"by":"ann"' in next(trail.access_log(""))


def test_many_subjects_do_not_displace_the_lines_of_another_tenant(tmp_path: Path) -> None:
    names = ["web"] * 40 + [f"s{number}@guest" for number in range(1_000)]
    lines = [f'{{"by":"{name}","did":{number}}}\n' for number, name in enumerate(names)]
    (tmp_path / "old").write_text("".join(lines))

    with (tmp_path / "new").open("wb") as target:
        copy_fairly([tmp_path / "old"], target, 2_000)

    assert (tmp_path / "new").read_text().count("web") == 40


@pytest.mark.parametrize(
    ("command", "refused"),
    [
        (PutKey("/a", b"2"), None),
        (PutKey("/a", b"2", cas=0), "rejected"),
        (PutKey("/a", b"2", release="/other"), "rejected"),
        (DropKey("/a"), None),
        (DropKey("/a", cas=99), "rejected"),
        (Transact([PutKey("/b", b"2"), DropKey("/a")]), None),
        (Transact([PutKey("/b", b"2"), PutKey("/a", b"2", cas=0)]), "rejected"),
    ],
)
def test_write_whose_condition_fails_is_refused(
    tmp_path: Path, command: Command, refused: str | None
) -> None:
    trail = AuditTrail(str(tmp_path), lambda: WALL_MS)
    batch = LogBatch(1, [[BY, PutKey("/a", b"1")], [BY, command]], wall_ms=WALL_MS)

    trail.applied(9, apply_entry(Feed().catalog, 9, batch))
    trail.close()

    assert [line["did"][0].get("refused") for line in audit_lines(tmp_path)] == [None, refused]


@pytest.mark.parametrize("read_bytes", [1, 40, 41, 100, 10_000])
def test_newest_first_reverses_the_intact_recent_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read_bytes: int
) -> None:
    monkeypatch.setattr(line_files, "_BACKWARD_BYTES", read_bytes)
    lines = [b'{"time":"%d","by":"%b"}\n' % (n % 7, b"x" * (n * 37 % 150)) for n in range(60)]
    with contextlib.closing(AuditTrail(str(tmp_path), lambda: WALL_MS)) as trail:
        (folder := tmp_path / audit_log.FOLDER).mkdir(exist_ok=True)
        for number, part in enumerate([lines[:30], [], [b"damaged\n", *lines[30:], b'{"time":"9']]):
            (folder / f"{number:020}.jsonl").write_bytes(b"".join(part))

        found = b"".join(trail.lines("2", newest_first=True))

    assert found == b"".join(line for n, line in enumerate(lines[::-1], 1) if (60 - n) % 7 >= 2)


def test_read_continues_if_a_merge_deletes_a_file(tmp_path: Path) -> None:
    with contextlib.closing(AuditTrail(str(tmp_path), lambda: WALL_MS)) as trail:
        (folder := tmp_path / audit_log.FOLDER).mkdir(exist_ok=True)
        files = [folder / f"{number:020}.jsonl" for number in (1, 2)]
        for file in files:
            file.write_bytes(b'{"time":"1"}\n')

        lines = trail.lines("", newest_first=True)
        assert next(lines) == b'{"time":"1"}\n'
        files[0].unlink()

        assert list(lines) == []


async def test_newest_lines_cost_the_same_in_a_long_log(tmp_path: Path) -> None:
    steps = []
    for count in 500, 20_000:
        with contextlib.closing(AuditTrail(str(tmp_path / str(count)), lambda: WALL_MS)) as trail:
            files = line_files.LineFiles(tmp_path / str(count) / audit_log.FOLDER)
            files.append([b'{"time":"1","by":"%b"}\n' % (b"x" * 100)] * count)
            with count_steps() as meter:
                assert next(trail.lines("", newest_first=True)).count(b"\n") >= 50
            steps.append(meter.longest)

    assert steps[1] < 1.5 * steps[0]
