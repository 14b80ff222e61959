"""A node lists expired instances only while it knows that calling them is right."""

import pytest

from tests.unit.server.catalog.feed import Feed, instance
from waypost._protocol.commands import (
    ActFor,
    Attach,
    Command,
    Deregister,
    Expire,
    PutIdentity,
    Register,
    RevokeIdentity,
)
from waypost._protocol.identities import Grants
from waypost._server.catalog.history import History
from waypost._server.catalog.state import Catalog
from waypost._server.registry.sessions import expired_instances
from waypost._server.registry.sessions.expired_instances import PER_SERVICE_MAX, ExpiredInstances


class World:
    def __init__(self, catalog: Catalog | None = None) -> None:
        self.feed = Feed(catalog)
        self.expired = ExpiredInstances(lambda: self.feed.catalog)

    def apply(self, *commands: Command, later_ms: int = 1) -> None:
        self.feed.apply(*commands, later_ms=later_ms)
        self.expired.applied(self.feed.last)

    def expire(self, name: str, *acts_for: ActFor, port: int = 8080, later_ms: int = 1) -> None:
        register = Register(instance(name, port=port), name)
        self.apply(*acts_for, Attach(name, "a", 1_000, 0), register, later_ms=later_ms)
        session = self.feed.catalog.sessions.find(name)
        assert session is not None
        self.apply(Expire(name, session.attachment), later_ms=later_ms)

    async def listed(self) -> list[str]:
        return [record.instance.id for record in (await self.expired.of("orders"))[1]]


async def test_revocation_withdraws_the_expired_instances_of_that_identity() -> None:
    world = World()
    for port, name in enumerate(("ann", "bob"), 1):
        world.apply(PutIdentity(name, Grants(register=("orders",)), name.encode().ljust(32)))
        generation = world.feed.catalog.identities.by_name[name].generation
        world.expire(name, ActFor(name, generation), port=port)
    assert await world.listed() == ["ann", "bob"]

    world.apply(RevokeIdentity("ann"))

    assert await world.listed() == ["bob"]


async def test_only_a_later_user_of_the_address_withdraws_an_instance() -> None:
    world = World()
    world.expire("old", later_ms=0)
    world.expire("new", later_ms=0)

    assert await world.listed() == ["new"]


async def test_instance_that_returned_and_left_elsewhere_is_not_listed() -> None:
    world = World()
    world.expire("o-1")

    world.apply(Register(instance("o-1", port=1)))
    world.apply(Deregister("orders", "o-1"))

    assert await world.listed() == []


async def test_instance_is_not_listed_after_a_gap_in_the_history() -> None:
    world = World(Catalog(History(changes_max=4)))
    world.expire("o-1")

    for port in range(1, 10):
        world.apply(Register(instance("s-1", "stock", port=port)))

    assert await world.listed() == []


async def test_number_of_expired_instances_per_service_is_bounded() -> None:
    world = World()

    for port in range(1, PER_SERVICE_MAX + 10):
        world.expire(f"o-{port}", port=port)

    assert len(await world.listed()) == len(world.expired) == PER_SERVICE_MAX


async def test_address_that_was_taken_before_a_gap_in_the_history_is_not_listed() -> None:
    world = World(Catalog(History(changes_max=4)))
    for port, name in enumerate(("taken", "free"), 1):
        world.apply(Attach(name, "a", 1_000, 0), Register(instance(name, port=port), name))
    world.apply(Register(instance("s-1", "stock", port=1)))
    for port in range(10, 20):
        world.apply(Register(instance("x-1", "odd", port=port)))

    for session in list(world.feed.catalog.sessions):
        world.apply(Expire(session.id, session.attachment))

    assert await world.listed() == ["free"]


async def test_one_identity_does_not_displace_the_expired_instances_of_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(expired_instances, "BYTES_MAX", 3_000)
    world = World()
    for port, name in enumerate(("ann", *["odd"] * 8), 1):
        world.apply(PutIdentity(name, Grants(register=("orders",)), name.encode().ljust(32)))
        generation = world.feed.catalog.identities.by_name[name].generation
        world.expire(f"{name}-{port}", ActFor(name, generation), port=port)

    assert await world.listed() == ["ann-1", "odd-7", "odd-8", "odd-9"]
