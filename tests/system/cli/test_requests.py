"""Tests for the ``services``, ``status``, ``deregister`` and ``drain`` commands."""

import asyncio
import threading

from tests.system.cli.programs import World
from waypost._client.blocking import BlockingRegistry
from waypost._client.connection import ClientOrigin, open_connection
from waypost._protocol import wire
from waypost._protocol.addresses import parse_addresses


def test_services_are_listed_in_numbers(
    world: World, server: str, registry: BlockingRegistry
) -> None:
    registry.register("counted", id="c1", host="127.1.0.1", port=1, ttl=0)
    registry.register("counted", id="c2", host="127.1.0.1", port=2, ttl=0, health="critical")

    listed = world.run("services", server=server)

    assert listed.code == 0
    assert set(listed.json) == {"revision", "age_ms", "source", "services"}
    (counted,) = [each for each in listed.json["services"] if each["service"] == "counted"]
    assert (counted["instances"], counted["pickable"]) == (2, 1)
    assert counted["revision"] > 0


def test_services_are_a_table_on_a_terminal(
    world: World, server: str, registry: BlockingRegistry
) -> None:
    registry.register("tabled", id="t1", host="127.1.0.1", port=1, ttl=0)

    listed = world.show("services", server=server)

    assert listed.code == 0
    assert listed.out.split()[:3] == ["SERVICE", "INSTANCES", "USABLE"]
    assert any(line.split()[:3] == ["tabled", "1", "1"] for line in listed.out.splitlines())


def test_an_empty_registry_says_that_it_is_empty(world: World) -> None:
    with world.serving() as running:
        assert world.run("services", server=running.native).json["services"] == []
        assert "No service" in world.show("services", server=running.native).out


def test_the_status_is_told(world: World, server: str) -> None:
    result = world.run("status", server=server)

    assert result.code == 0
    assert result.json["role"] == "leader"
    assert result.json["writable"] is True
    assert result.json["data_dir"] == ""


def test_the_status_is_a_table_on_a_terminal(world: World, server: str) -> None:
    lines = world.show("status", server=server).out.splitlines()

    assert ["role", "leader"] in [line.split() for line in lines]
    assert ["durable", "no"] in [line.split() for line in lines]


def test_a_deregistered_instance_is_gone(
    world: World, server: str, registry: BlockingRegistry
) -> None:
    registry.register("leaving", id="l1", host="127.1.0.1", port=1, ttl=0)

    done = world.run("deregister", "leaving", "l1", server=server)

    assert done.code == 0
    assert done.json == {"event": "deregistered", "service": "leaving", "id": "l1"}
    assert registry.resolve("leaving", health="any").records == ()


def test_deregistering_an_unknown_instance_fails(
    world: World, server: str, registry: BlockingRegistry
) -> None:
    registry.register("staying", id="s1", host="127.1.0.1", port=1, ttl=0)

    for name, instance_id in (("nobody", "n1"), ("staying", "s2")):
        refused = world.run("deregister", name, instance_id, server=server)

        assert refused.code == 1
        assert refused.out == ""
        assert refused.err.startswith(f"waypost: Cannot deregister {name}/{instance_id} at ")


def test_drain_returns_once_every_consumer_has_noticed(
    world: World, server: str, registry: BlockingRegistry
) -> None:
    registry.register("drained", id="d1", host="127.1.0.1", port=1, ttl=0)
    consumer = registry.service("drained")
    consumer.ready()

    done = world.run("drain", "drained", "d1", server=server)

    assert done.code == 0
    assert consumer.instances == ()
    assert (done.json["watchers"], done.json["unseen"]) == (1, 0)
    assert done.json["revision"] <= consumer.revision


def test_a_drained_instance_can_be_put_back(
    world: World, server: str, registry: BlockingRegistry
) -> None:
    registry.register("back", id="b1", host="127.1.0.1", port=1, ttl=0)
    registry.register("back", id="b2", host="127.1.0.1", port=2, ttl=0, health="critical")
    world.run("drain", "back", "b1", server=server)
    assert registry.resolve("back").records == ()

    for _ in range(2):  # a second time changes nothing
        done = world.run("undrain", "back", "b1", server=server)
        assert (done.code, done.json["event"]) == (0, "undrained")
    world.run("undrain", "back", "b2", server=server)

    assert [each.id for each in registry.resolve("back").instances] == ["b1"]
    assert world.run("undrain", "back", "b3", server=server).code == 1


def test_override_is_set_listed_and_removed(
    world: World, server: str, registry: BlockingRegistry
) -> None:
    def state() -> tuple[str, float | None]:
        (record,) = registry.resolve("tuned", health="any").records
        return record.health, record.instance.weight

    registry.register("tuned", id="t1", host="127.1.0.1", port=1, ttl=0)
    values = "--weight", "3", "--maintenance", "new disk"
    assert world.run("override", "set", "tuned", "t1", *values, server=server).code == 0
    refused = world.run("undrain", "tuned", "t1", server=server)
    assert refused.code == 4
    assert "waypost override remove tuned t1 --maintenance" in refused.err
    registry.deregister("tuned", "t1")

    table = world.show("override", "list", "tuned", server=server).out
    assert "weight 3, maintenance (new disk)" in table
    assert "gone" in table
    registry.register("tuned", id="t1", host="127.1.0.1", port=1, ttl=0)
    assert state() == ("draining", 3)
    world.run("override", "remove", "tuned", "t1", "--maintenance", server=server)
    assert state() == ("passing", 3)
    registry.remove_override("tuned", "t1")
    assert world.run("override", "list", server=server).json == {"overrides": [], "has_more": False}


def test_a_drain_that_not_everybody_has_seen_is_5(
    world: World, server: str, registry: BlockingRegistry
) -> None:
    registry.register("unseen", id="u1", host="127.1.0.1", port=1, ttl=0)
    started, ended = threading.Event(), threading.Event()

    async def watch_without_confirming() -> None:
        connection = await open_connection(parse_addresses(server)[0], 20.0, ClientOrigin())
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
        assert started.wait(20)
        done = world.run("drain", "unseen", "u1", "--deadline", "300ms", server=server)
    finally:
        ended.set()
        thread.join()

    assert done.code == 5
    assert done.json["unseen"] == 1
    assert "did not confirm the drain within 0.3 s" in done.err


def test_draining_an_unknown_instance_fails(world: World, server: str) -> None:
    assert world.run("drain", "nobody", "n1", server=server).code == 1


def test_drain_and_deregister_print_sentences_on_a_terminal(
    world: World, server: str, registry: BlockingRegistry
) -> None:
    registry.register("worded", id="w1", host="127.1.0.1", port=1, ttl=0)

    drained = world.show("drain", "worded", "w1", server=server)
    gone = world.show("deregister", "worded", "w1", server=server)

    assert drained.out.startswith("Drained worded/w1, with no watchers to wait for.")
    assert "Clients that poll or cache, such as Spring, are not counted" in drained.out
    assert gone.out.strip() == "Deregistered worded/w1."
