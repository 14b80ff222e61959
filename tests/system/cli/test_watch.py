"""Tests for ``waypost watch``."""

import os
import signal
from pathlib import Path

import waypost
from tests.support.processes import Cli
from tests.support.terminal import start_on_terminal
from waypost._client.blocking import BlockingRegistry


def register(registry: BlockingRegistry, service: str, instance_id: str) -> None:
    registry.register(service, id=instance_id, host="127.1.0.1", port=8000, ttl=0)


def test_snapshot_is_followed_by_changes_in_order(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    register(registry, "orders", "o1")
    register(registry, "elsewhere", "e1")
    with cli.start("watch", "orders", server=server) as watch:
        snapshot = watch.read_json()
        register(registry, "orders", "o2")
        register(registry, "elsewhere", "e2")
        registry.drain("orders", "o2")
        registry.deregister("orders", "o2")
        events = [watch.read_json() for _ in range(3)]

    assert set(snapshot) == {"event", "service", "revision", "source", "instances"}
    assert (snapshot["event"], snapshot["service"]) == ("snapshot", "orders")
    assert [instance["id"] for instance in snapshot["instances"]] == ["o1"]
    assert [event["event"] for event in events] == ["up", "changed", "down"]
    assert [event["instance"]["id"] for event in events] == ["o2"] * 3
    assert [event["instance"]["health"] for event in events] == ["passing", "draining", "draining"]
    assert events[2]["instance"]["why"] == "deregistered"
    revisions = [event["revision"] for event in events]
    assert snapshot["revision"] < revisions[0] < revisions[1] < revisions[2]


def test_unknown_service_can_be_watched(cli: Cli, server: str, registry: BlockingRegistry) -> None:
    with cli.start("watch", "future", server=server) as watch:
        assert watch.read_json()["instances"] == []
        register(registry, "future", "f1")
        assert watch.read_json()["event"] == "up"


def test_watch_without_a_name_covers_all_services(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    with cli.start("watch", server=server) as watch:
        assert watch.read_json()["service"] == ""
        register(registry, "every-one", "e1")
        register(registry, "every-two", "e2")
        events = [watch.read_json(), watch.read_json()]

    assert [e["instance"]["service"] for e in events] == ["every-one", "every-two"]


def test_registry_restart_appears_only_on_stderr(cli: Cli, tmp_path: Path) -> None:
    data = str(tmp_path / "data")
    with cli.serve("--data-dir", data) as node:
        server = node.address
        with waypost.connect(server, cache_dir=None) as client:
            register(client, "stored", "k1")
        with cli.start("watch", "stored", server=server) as watch:
            assert [i["id"] for i in watch.read_json()["instances"]] == ["k1"]
            node.kill()
            watch.wait_for_stderr("Lost the connection to the registry")
            with waypost.connect(node.start().address, cache_dir=None) as client:
                register(client, "stored", "k2")

            assert watch.read_json()["instance"]["id"] == "k2"


def test_unreachable_registry_exits_with_3(cli: Cli) -> None:
    refused = cli.spawn("watch", "orders", server="127.0.0.1:1")

    assert refused.code == 3
    assert refused.out == ""


def test_closed_stdout_ends_the_watch_quietly(cli: Cli, server: str) -> None:
    reader, writer = os.pipe()
    with cli.start("watch", "unread", server=server, stdout=writer) as watch:
        os.close(writer)
        with open(reader) as stdout:
            assert stdout.readline()

        assert watch.wait() == (141, "", "")


def test_sigint_exits_with_130(cli: Cli, server: str) -> None:
    with cli.start("watch", "interrupted", server=server) as watch:
        watch.read_json()
        watch.send_signal(signal.SIGINT)
        result = watch.wait()

    assert result.code == 130
    assert result.err.strip() == ""


def test_terminal_shows_a_table_and_a_line_per_change(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    register(registry, "shown", "s1")

    with start_on_terminal(cli, "watch", "shown", server=server) as terminal:
        terminal.wait_for_stdout("revision")
        register(registry, "shown", "s2")
        terminal.wait_for_stdout("shown/s2")
        registry.deregister("shown", "s2")
        terminal.wait_for_stdout("deregistered")
        terminal.send_signal(signal.SIGINT)
        shown = terminal.wait()

    assert shown.code == 130
    lines = shown.out.splitlines()
    assert lines[0].split()[:3] == ["ID", "ADDRESS", "HEALTH"]
    assert lines[2].split() == ["s1", "127.1.0.1:8000", "passing", "serving"]
    assert [line.split()[1:] for line in lines[4:6]] == [
        ["+", "up", "shown/s2", "127.1.0.1:8000", "passing", "serving"],
        ["-", "down", "shown/s2", "127.1.0.1:8000", "deregistered"],
    ]


def test_version_without_a_share_becomes_spare(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    for version in "12":
        registry.register("rolled", host="127.1.0.1", port=int(version), version=version, ttl=0)
    with cli.start("watch", "rolled", server=server) as watch:
        assert [each["role"] for each in watch.read_json()["instances"]] == ["serving"] * 2
        registry.split("rolled", {"1": 100})
        changed = watch.read_json()["instance"]

    assert (changed["version"], changed["role"]) == ("2", "spare")
