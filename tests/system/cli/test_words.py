"""Tests for the CLI's help texts and its messages for common mistakes."""

import os
from pathlib import Path

import pytest

from tests.system.cli.programs import World
from waypost._client.blocking import BlockingRegistry

LONG = "orders-7d9f8b6c5d-x2x4z.payments.svc.shops.invalid"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("resolv orders", "Did you mean 'resolve'?"),
        ("resolve orders --polcy random", "Did you mean '--policy'?"),
        ("resolve orders --one --policy rand", "Did you mean 'random'?"),
        ("resolve orders --health pasing", "Did you mean 'passing'?"),
        ("serve --engine pasox", "Did you mean 'paxos'?"),
        ("serve --without cnsul", "Did you mean 'consul'?"),
        ("cluster switch --engine rfat", "Did you mean 'raft'?"),
        ("cluster switch", "Choose from raft, paxos, etcd"),
        ("resolve orders --max-stale 2days", "Write 500ms, 2s, 1m30s, 24h, 30d"),
        ("register web --host 10.0.0.1:8080 --port 80", "includes a port. Pass '10.0.0.1'"),
        ("register web --host http://10.0.0.1 --port 80", "is a URL. Pass the host name"),
    ],
)
def test_a_wrong_word_is_answered_with_the_right_one(
    world: World, server: str, arguments: str, message: str
) -> None:
    refused = world.run(*arguments.split(), server=server)

    assert refused.code == 64
    assert message in refused.err
    assert len(refused.err.splitlines()) == 1


def test_a_name_that_nobody_has_is_answered_with_the_one_that_was_meant(
    world: World, server: str, registry: BlockingRegistry
) -> None:
    registry.register("payments", id="p-one", host="127.1.0.1", port=1, ttl=0)

    for arguments in ("resolve paymnets", "drain paymnets p-one", "deregister paymnets p-one"):
        refused = world.run(*arguments.split(), server=server)
        assert (refused.code, "Did you mean 'payments'?" in refused.err) == (1, True), refused
    for operation in ("drain", "undrain", "deregister"):
        refused = world.run(operation, "payments", "p-oen", server=server)
        assert (refused.code, "Did you mean 'p-one'?" in refused.err) == (1, True), refused


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("snapshot save {there}/no/such/backup.snap", "Create the directory first"),
        ("snapshot save {there}/file/backup.snap", "Part of the path is a file"),
        ("snapshot restore {there}/file --data-dir {there}/file/data", ""),
        ("serve --data-dir {there}/file/data", "Choose another --data-dir"),
        ("doctor --data-dir {there}/file/data", ""),
        ("simulate --out {there}/file/out --seeds 1", ""),
    ],
)
def test_a_place_that_cannot_be_is_one_line_without_a_traceback(
    world: World, server: str, tmp_path: Path, arguments: str, message: str
) -> None:
    (tmp_path / "file").write_text("no folder")
    run = world.spawn if arguments.startswith("serve") else world.run
    refused = run(*arguments.format(there=tmp_path).split(), server=server)

    assert "Traceback" not in refused.err
    assert len(refused.err.splitlines()) <= 1
    assert message in refused.err
    assert refused.code != 1


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="no /dev/full here")
def test_a_full_disk_under_the_output_is_told(world: World, server: str) -> None:
    import subprocess
    import sys

    with open("/dev/full", "w") as full:
        done = subprocess.run(
            [sys.executable, "-m", "waypost", "services"],
            env=world.env_for(server),
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
        )

    assert "Traceback" not in done.stderr
    assert "no space left on device" in done.stderr.lower()


@pytest.mark.parametrize("columns", [60, 80, 140])
def test_an_address_stays_whole_however_narrow_the_terminal(
    world: World, server: str, registry: BlockingRegistry, columns: int
) -> None:
    world.env["COLUMNS"] = str(columns)
    more = {"tags": ("primary", "canary"), "zone": "eu-central-1a", "version": "2026.12.18-rc1"}
    registry.register("wide", id="w-x2x4z", host=LONG, port=65535, ttl=0, **more)  # type: ignore[arg-type]
    registry.register("wide", id="w-2", host="0000:0:0:0:0000:ffff:7f01:01", port=8080, ttl=0)

    shown = world.show("resolve", "wide", server=server).out

    for text in (f"{LONG}:65535", "[0000:0:0:0:0000:ffff:7f01:01]:8080", "w-x2x4z"):
        assert text in shown
    assert "…" not in shown


def test_times_are_told_as_times(world: World, server: str, registry: BlockingRegistry) -> None:
    registry.register("timed", id="t1", host="127.1.0.1", port=1, ttl=0)

    lines = world.show("services", server=server).out.splitlines()

    assert lines[0].split() == ["SERVICE", "INSTANCES", "USABLE", "LAST", "CHANGE"]
    (timed,) = [line.split() for line in lines if line.startswith("timed")]
    assert timed[3].count(":") == 2
