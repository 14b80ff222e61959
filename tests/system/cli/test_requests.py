"""Tests for the ``services``, ``status``, ``deregister`` and ``drain`` commands."""

import asyncio
import socket
import threading

from tests.support.processes import Cli
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._base.protocol.access.addresses import parse_addresses
from waypost._base.protocol.native import wire
from waypost._client.blocking import BlockingRegistry
from waypost._client.link.connection import ClientOrigin, open_connection


def test_services_prints_counts_as_json(cli: Cli, server: str, registry: BlockingRegistry) -> None:
    registry.register("counted", id="c1", host="127.1.0.1", port=1, ttl=0)
    registry.register("counted", id="c2", host="127.1.0.1", port=2, ttl=0, health="critical")

    listed = cli.run("list", "services", server=server)

    assert listed.code == 0
    assert set(listed.json) == {"revision", "age_ms", "source", "services"}
    (counted,) = [each for each in listed.json["services"] if each["service"] == "counted"]
    assert (counted["instances"], counted["pickable"]) == (2, 1)
    assert counted["revision"] > 0


def test_empty_registry_is_reported_as_empty(cli: Cli) -> None:
    with cli.serve() as node:
        assert cli.run("list", "services", server=node.address).json["services"] == []
        assert "No service" in cli.show("list", "services", server=node.address).out


def test_status_prints_json(cli: Cli, server: str) -> None:
    result = cli.run("status", server=server)

    assert result.code == 0
    assert result.json["role"] == "leader"
    assert result.json["writable"] is True
    assert result.json["data_dir"] == ""


def test_status_details_are_a_table(cli: Cli, server: str) -> None:
    lines = cli.show("status", "--details", server=server).out.splitlines()

    assert ["role", "leader"] in [line.split() for line in lines]
    assert ["durable", "no"] in [line.split() for line in lines]


def test_deregister_removes_the_instance(cli: Cli, server: str, registry: BlockingRegistry) -> None:
    registry.register("leaving", id="l1", host="127.1.0.1", port=1, ttl=0)

    result = cli.run("deregister", "leaving", "l1", server=server)

    assert result.code == 0
    assert result.json == {"event": "deregistered", "service": "leaving", "id": "l1"}
    assert registry.resolve("leaving", health="any").records == ()


def test_deregistering_an_unknown_instance_fails(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    registry.register("staying", id="s1", host="127.1.0.1", port=1, ttl=0)

    for name, instance_id in (("unknown", "n1"), ("staying", "s2")):
        refused = cli.run("deregister", name, instance_id, server=server)

        assert refused.code == 1
        assert refused.out == ""
        assert refused.err.startswith(f"waypost: Cannot deregister {name}/{instance_id} at ")


def test_drain_returns_once_every_consumer_has_confirmed(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    registry.register("drained", id="d1", host="127.1.0.1", port=1, ttl=0)
    consumer = registry.service("drained")
    consumer.ready()

    result = cli.run("drain", "drained", "d1", server=server)

    assert result.code == 0
    assert consumer.instances == ()
    assert (result.json["watchers"], result.json["unseen"]) == (1, 0)
    assert result.json["revision"] <= consumer.revision


def test_undrain_restores_a_drained_instance(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    registry.register("back", id="b1", host="127.1.0.1", port=1, ttl=0)
    registry.register("back", id="b2", host="127.1.0.1", port=2, ttl=0, health="critical")
    cli.run("drain", "back", "b1", server=server)
    assert registry.resolve("back").records == ()

    for _ in range(2):  # The command is idempotent.
        result = cli.run("drain", "--undo", "back", "b1", server=server)
        assert (result.code, result.json["event"]) == (0, "undrained")
    cli.run("drain", "--undo", "back", "b2", server=server)

    assert [each.id for each in registry.resolve("back").instances] == ["b1"]
    assert cli.run("drain", "--undo", "back", "b3", server=server).code == 1


def test_overrides_are_shown_with_the_command_that_undoes_them(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    def undo() -> None:
        screen = cli.show("describe", "tuned", server=server).out
        command = screen.partition("Undo: waypost ")[2].splitlines()[0]
        assert cli.run(*command.split(), "--namespace=other", server=server).code == 0

    def state() -> tuple[str, float | None]:
        (record,) = registry.resolve("tuned", health="any").records
        return record.health, record.instance.weight

    registry.register("tuned", id="t1", host="127.1.0.1", port=1, ttl=0)
    registry.override("tuned", "t1", weight=3)
    assert cli.run("drain", "tuned", "t1", "--reason", "new disk", server=server).code == 0
    registry.deregister("tuned", "t1")

    table = cli.show("list", "overrides", "tuned", server=server).out
    assert "weight 3, drained (new disk)" in table
    assert "not registered" in table
    registry.register("tuned", id="t1", host="127.1.0.1", port=1, ttl=0)
    assert state() == ("draining", 3)
    undo()
    assert state() == ("passing", 3)
    undo()
    assert cli.run("list", "overrides", "tuned", server=server).json == {
        "overrides": [],
        "hosts": [],
        "has_more": False,
    }


def test_override_changes_and_restores_values_but_keeps_a_drain(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    def after(*options: str) -> tuple[object, ...]:
        assert cli.run("override", "heavy", "h1", *options, server=server).code == 0
        (record,) = registry.resolve("heavy", health="any").records
        return record.health, record.instance.weight, record.instance.meta

    registry.register("heavy", id="h1", host="127.1.0.1", port=1, ttl=0, weight=2)

    assert after("--weight", "0.5") == ("passing", 0.5, {})
    assert after("--meta", "rack=7") == ("passing", 0.5, {"rack": "7"})
    registry.drain("heavy", "h1")
    assert after("--remove") == ("draining", 2, {})
    assert cli.run("override", "heavy", "h1", server=server).code == 64
    assert cli.run("override", "heavy", "h2", "--weight", "1", server=server).code == 1


def test_unconfirmed_drain_exits_with_5(cli: Cli, server: str, registry: BlockingRegistry) -> None:
    registry.register("unseen", id="u1", host="127.1.0.1", port=1, ttl=0)
    started, ended = threading.Event(), threading.Event()

    async def watch_without_confirming() -> None:
        connection = await open_connection(parse_addresses(server)[0], TIMEOUT_S, ClientOrigin())
        connection.send_frame(
            wire.WATCH, connection.next_id(), wire.encode(wire.Watch("unseen", 0))
        )
        await connection.fence()
        started.set()
        await asyncio.to_thread(ended.wait)
        connection.close()

    thread = threading.Thread(target=asyncio.run, args=(watch_without_confirming(),))
    thread.start()
    try:
        assert started.wait(TIMEOUT_S)
        done = cli.run("drain", "unseen", "u1", "--deadline", "300ms", server=server)
    finally:
        ended.set()
        thread.join()

    assert done.code == 5
    assert done.json["unseen"] == 1
    assert "did not confirm the drain within 0.3 s" in done.err


def test_draining_an_unknown_instance_fails(cli: Cli, server: str) -> None:
    assert cli.run("drain", "unknown", "n1", server=server).code == 1


def test_drain_and_deregister_print_sentences_on_a_terminal(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    registry.register("worded", id="w1", host="127.1.0.1", port=1, ttl=0)

    drained = cli.show("drain", "worded", "w1", server=server)
    gone = cli.show("deregister", "worded", "w1", server=server)

    assert drained.out.startswith("Drained worded/w1, with no watchers to wait for.")
    assert "Clients that poll or cache, such as Spring, are not counted" in drained.out
    assert gone.out.strip() == "Deregistered worded/w1."


def test_host_drain_warns_that_it_covers_one_namespace(cli: Cli, server: str) -> None:
    for command in ["drain"], ["drain", "--undo"]:
        result = cli.run(*command, "--host", "127.1.9.1", "--namespace", "staging", server=server)

        assert "Only the namespace staging is searched" in result.err


def test_host_is_drained_and_returned(cli: Cli, server: str, registry: BlockingRegistry) -> None:
    def usable() -> list[str]:
        return sorted(e.id for name in ("vm-a", "vm-b") for e in registry.resolve(name).instances)

    registry.register("vm-a", id="a", host="127.1.9.1", port=1, ttl=0)
    registry.register("vm-b", id="b", host="127.1.9.1", port=2, ttl=0)
    registry.register("vm-b", id="c", host="127.1.9.2", port=2, ttl=0)
    assert cli.run("drain", "--host", "127.1.9.3", server=server).code == 1
    drained = cli.run("drain", "--host", "127.1.9.1", server=server)
    assert drained.code == 0
    assert "vm-a has no healthy instance left" in drained.err
    assert "vm-b" not in drained.err
    assert usable() == ["c"]

    registry.register("vm-b", id="d", host="127.1.9.1", port=3, ttl=0)
    registry.register("vm-new", id="e", host="127.1.9.1", port=4, ttl=0)
    assert usable() == ["c"]
    undo = "Undo: waypost drain --undo --host 127.1.9.1"
    listed = cli.show("list", "overrides", server=server).out
    assert f"127.1.9.1: new instances of all services start drained. {undo}" in listed
    assert f"vm-new/e at 127.1.9.1: drained with its host. {undo}" in listed

    registry.deregister("vm-a", "a")  # This instance returns only after the undo.
    assert cli.run("drain", "--undo", "--host", "127.1.9.1", server=server).code == 0
    registry.register("vm-a", id="a", host="127.1.9.1", port=1, ttl=0)
    assert usable() == ["a", "b", "c", "d"]


def test_service_with_instances_is_not_deregistered(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    registry.register("in-use", host="127.1.0.1", port=1, ttl=0)
    assert cli.run("deregister", "in-use", server=server).code == 4


def test_version_without_a_share_is_resolved(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    for port, version in enumerate(("blue", "green"), 1):
        registry.register("dark", id=version, host="127.1.0.1", port=port, version=version, ttl=0)
    registry.split("dark", {"blue": 100})

    for options in (), ("--one",):
        found = cli.run("resolve", "dark", "--version", "green", *options, server=server).out
        assert ("green" in found, "blue" in found) == (True, False)


def test_drain_warns_if_only_suspects_remain(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:  # An open port delays the eviction.
        place = "--host", "127.0.0.1", "--port", str(listener.getsockname()[1])
        with cli.start("register", "doubted", *place, server=server) as provider:
            poll_until(lambda: registry.resolve("doubted").records)
            provider.kill()
        poll_until(lambda: registry.resolve("doubted").records[0].suspect)
        registry.register("doubted", id="a", host="127.1.9.4", port=1, ttl=0)

        drained = cli.run("drain", "doubted", "a", server=server)

    assert "doubted has no healthy instance left" in drained.err


def test_history_of_one_instance(cli: Cli, server: str, registry: BlockingRegistry) -> None:
    registry.register("traced", id="wanted", host="127.1.0.1", port=1, ttl=0)
    registry.register("traced", id="unrelated", host="127.1.0.1", port=2, ttl=0)

    shown = cli.run("history", "traced", "--id", "wanted", server=server).out

    assert "wanted" in shown
    assert "unrelated" not in shown
