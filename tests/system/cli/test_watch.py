"""Tests for ``waypost watch``."""

import json
import os
import signal
from pathlib import Path

import waypost
from tests.support.processes import Cli
from tests.support.terminal import start_on_terminal
from tests.support.waiting import poll_until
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


# --exec


def states(file: Path) -> list[list[str]]:
    """Return the instance ids that each run of the command has received."""
    lines = file.read_text().splitlines() if file.exists() else []
    return [[i["id"] for i in json.loads(line)["instances"]] for line in lines]


def test_exec_runs_at_the_start_and_after_each_change(
    cli: Cli, server: str, registry: BlockingRegistry, tmp_path: Path
) -> None:
    out, name = tmp_path / "out", tmp_path / "name"
    command = f'echo "$WAYPOST_SERVICE" > {name}; cat >> {out}'
    with cli.start("watch", "hooked", "--exec", command, server=server) as watch:
        poll_until(lambda: states(out) == [[]], "the first run is complete")
        register(registry, "hooked", "h1")
        poll_until(lambda: states(out) == [[], ["h1"]], "the second run is complete")
        result = watch.stop()

    assert name.read_text().strip() == "hooked"
    assert result.out == ""
    (last,) = out.read_text().splitlines()[1:]
    assert set(json.loads(last)) == {"service", "revision", "source", "instances"}


def test_exec_shows_a_version_without_a_share_as_spare(
    cli: Cli, server: str, registry: BlockingRegistry, tmp_path: Path
) -> None:
    out = tmp_path / "out"

    def roles() -> list[str]:
        lines = out.read_text().splitlines() if out.exists() else []
        return [each["role"] for line in lines[-1:] for each in json.loads(line)["instances"]]

    with (
        registry.register("rolled", host="127.0.0.1", port=1, id="a", version="1"),
        registry.register("rolled", host="127.0.0.1", port=2, id="b", version="2"),
        cli.start("watch", "rolled", "--exec", f"cat >> {out}", server=server),
    ):
        poll_until(lambda: roles() == ["serving", "serving"], "the first run is complete")
        cli.run("split", "rolled", "1=100", server=server)
        poll_until(lambda: roles() == ["serving", "spare"], "the split causes a run")


def test_exec_merges_changes_that_arrive_during_a_run(
    cli: Cli, server: str, registry: BlockingRegistry, tmp_path: Path
) -> None:
    out, gate = tmp_path / "out", tmp_path / "gate"
    command = f"cat >> {out}; until [ -e {gate} ]; do sleep 0.05; done"
    with cli.start("watch", "batched", "--exec", command, "--json", server=server) as watch:
        poll_until(lambda: states(out) == [[]], "the first run has started")
        for number in range(10):
            register(registry, "batched", f"b{number}")
        watch.wait_for_stdout('"b9"')
        gate.touch()
        all_ids = [f"b{number}" for number in range(10)]
        poll_until(lambda: all_ids in states(out), "a run has received all instances")

    assert states(out) == [[], all_ids]


def test_failed_exec_is_reported_and_runs_again(
    cli: Cli, server: str, registry: BlockingRegistry, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    command = f"cat >> {out}; exit 9"
    with cli.start("watch", "failing", "--exec", command, server=server) as watch:
        watch.wait_for_stderr("exited with code 9")
        register(registry, "failing", "f1")
        poll_until(lambda: states(out) == [[], ["f1"]], "the second run is complete")


def test_exec_command_may_ignore_its_input(
    cli: Cli, server: str, registry: BlockingRegistry, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    command = f"echo ran >> {out}"
    with cli.start("watch", "unread-input", "--exec", command, "--json", server=server) as watch:
        assert watch.read_json()["event"] == "snapshot"
        poll_until(out.exists, "the first run is complete")
        register(registry, "unread-input", "d1")
        assert watch.read_json()["event"] == "up"
        poll_until(lambda: len(out.read_text().splitlines()) == 2, "the second run is complete")
