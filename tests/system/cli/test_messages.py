"""Tests for the CLI's help texts and its messages for common mistakes."""

import os
from pathlib import Path

import pytest

from tests.support.processes import FREE_PORTS, Cli
from waypost._client.blocking import BlockingRegistry

LONG_HOST = "orders-7d9f8b6c5d-x2x4z.payments.svc.shops.invalid"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("resolv orders", "Did you mean 'resolve'?"),
        ("drain orders a --dedline 1s", "Did you mean '--deadline'?"),
        ("resolve orders --health pasing", "Did you mean 'passing'?"),
        ("serve --engine pasox", "Did you mean 'paxos'?"),
        ("serve --with cnsul", "Did you mean 'consul'?"),
        ("cluster switch --engine rfat", "Did you mean 'raft'?"),
        ("cluster switch", "Choose from raft, paxos, etcd"),
        ("ready orders --timeout 2days", "Write 500ms, 2s, 1m30s, 24h, 30d"),
        ("register web --host 10.0.0.1:8080 --port 80", "includes a port. Pass '10.0.0.1'"),
        ("register web --host http://10.0.0.1 --port 80", "is a URL. Pass the host name"),
    ],
)
def test_mistyped_argument_gets_a_suggestion(
    cli: Cli, server: str, arguments: str, message: str
) -> None:
    refused = cli.run(*arguments.split(), server=server)

    assert refused.code == 64
    assert message in refused.err
    assert len(refused.err.splitlines()) == 1


def test_mistyped_service_or_id_gets_a_suggestion(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    registry.register("payments", id="p-one", host="127.1.0.1", port=1, ttl=0)

    for arguments in ("resolve paymnets", "drain paymnets p-one", "deregister paymnets p-one"):
        refused = cli.run(*arguments.split(), server=server)
        assert (refused.code, "Did you mean 'payments'?" in refused.err) == (1, True), refused
    for operation in ("drain", "drain --undo", "deregister"):
        refused = cli.run(*operation.split(), "payments", "p-oen", server=server)
        assert (refused.code, "Did you mean 'p-one'?" in refused.err) == (1, True), refused


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("snapshot save {tmp}/no/such/backup.snap", "Create the directory first"),
        ("snapshot save {tmp}/file/backup.snap", "Part of the path is a file"),
        ("snapshot restore {tmp}/file --data-dir {tmp}/file/data", ""),
        ("serve --data-dir {tmp}/file/data {ports}", "Choose another --data-dir"),
        ("doctor --data-dir {tmp}/file/data", ""),
        ("simulate --out {tmp}/file/out --seeds 1", ""),
    ],
)
def test_unusable_path_is_reported_without_a_traceback(
    cli: Cli, server: str, tmp_path: Path, arguments: str, message: str
) -> None:
    (tmp_path / "file").write_text("no folder")
    run = cli.spawn if arguments.startswith("serve") else cli.run
    refused = run(
        *arguments.format(tmp=tmp_path, ports=" ".join(FREE_PORTS)).split(), server=server
    )

    assert "Traceback" not in refused.err
    assert len(refused.err.splitlines()) <= 1
    assert message in refused.err
    assert refused.code != 1


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_full_disk_for_stdout_is_reported(cli: Cli, server: str) -> None:
    with open("/dev/full", "w") as full:
        result = cli.spawn("list", "services", server=server, stdout=full)

    assert "Traceback" not in result.err
    assert "no space left on device" in result.err.lower()


@pytest.mark.parametrize("columns", [60, 80, 140])
def test_addresses_are_never_truncated(
    cli: Cli, server: str, registry: BlockingRegistry, columns: int
) -> None:
    cli.env["COLUMNS"] = str(columns)
    more = {"tags": ("primary", "canary"), "zone": "eu-central-1a", "version": "2026.12.18-rc1"}
    registry.register("wide", id="w-x2x4z", host=LONG_HOST, port=65535, ttl=0, **more)  # type: ignore[arg-type]
    registry.register("wide", id="w-2", host="0000:0:0:0:0000:ffff:7f01:01", port=8080, ttl=0)

    shown = cli.show("resolve", "wide", server=server).out

    for text in (f"{LONG_HOST}:65535", "[0000:0:0:0:0000:ffff:7f01:01]:8080", "w-x2x4z"):
        assert text in shown
    assert "…" not in shown
