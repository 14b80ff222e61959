"""A node lists an expired instance only while it can rule out that the instance was withdrawn."""

from unittest.mock import Mock

import pytest

from tests.unit.server.catalog.feed import Feed, instance
from waypost._protocol.commands import (
    ActFor,
    Attach,
    Command,
    Deregister,
    Expire,
    MarkRestored,
    PutIdentity,
    Register,
    RevokeIdentity,
)
from waypost._protocol.identities import Grants
from waypost._protocol.wire import EXPIRED_MAX, Expired
from waypost._server.catalog.history import History
from waypost._server.catalog.state import Catalog
from waypost._server.registry.sessions import expired_instances
from waypost._server.registry.sessions.expired_instances import ExpiredInstances


class ExpiryHarness:
    """A catalog whose entries are passed to ``ExpiredInstances``."""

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


async def test_revocation_withdraws_the_identitys_expired_instances() -> None:
    harness = ExpiryHarness()
    for port, name in enumerate(("ann", "bob"), 1):
        harness.apply(PutIdentity(name, Grants(register=("orders",)), name.encode().ljust(32)))
        generation = harness.feed.catalog.identities.by_name[name].generation
        harness.expire(name, ActFor(name, generation), port=port)
    assert await harness.listed() == ["ann", "bob"]

    harness.apply(RevokeIdentity("ann"))

    assert await harness.listed() == ["bob"]


@pytest.mark.parametrize(
    "evidence",
    [
        [RevokeIdentity("ann")],
        [Deregister("orders", "o-1")],
        [Register(instance("o-1", port=1)), Deregister("orders", "o-1")],
        [Register(instance("o-2")), Deregister("orders", "o-2")],
    ],
)
async def test_lost_instance_is_repeated_until_there_is_evidence(evidence: list[Command]) -> None:
    harness = ExpiryHarness()
    harness.apply(PutIdentity("ann", Grants(), b"ann".ljust(32)), Register(instance("o-1")))
    lost = list(harness.feed.catalog.records("orders"))
    harness.apply(Deregister("orders", "o-1"))  # The backup's history is no evidence.
    harness.apply(MarkRestored("restored"))
    revision, records = await harness.expired.for_consumer(Expired("orders", lost=lost))
    assert records == lost

    for command in evidence:
        harness.apply(command)

    for since in (0, revision):
        assert not (await harness.expired.for_consumer(Expired("orders", [], lost, since)))[1]


async def test_only_a_later_user_of_the_address_withdraws_an_instance() -> None:
    harness = ExpiryHarness()
    harness.expire("old", later_ms=0)
    harness.expire("new", later_ms=0)

    assert await harness.listed() == ["new"]


async def test_instance_that_returned_and_left_elsewhere_is_not_listed() -> None:
    harness = ExpiryHarness()
    harness.expire("o-1")

    harness.apply(Register(instance("o-1", port=1)))
    harness.apply(Deregister("orders", "o-1"))

    assert await harness.listed() == []


async def test_instance_is_not_listed_after_a_gap_in_the_history() -> None:
    harness = ExpiryHarness(Catalog(History(changes_max=4)))
    harness.expire("o-1")

    for port in range(1, 10):
        harness.apply(Register(instance("s-1", "stock", port=port)))

    assert await harness.listed() == []


async def test_number_of_expired_instances_per_service_is_bounded() -> None:
    harness = ExpiryHarness()

    for port in range(1, EXPIRED_MAX + 10):
        harness.expire(f"o-{port}", port=port)

    assert len(await harness.listed()) == len(harness.expired) == EXPIRED_MAX


async def test_address_reused_before_a_history_gap_is_not_listed() -> None:
    harness = ExpiryHarness(Catalog(History(changes_max=4)))
    for port, name in enumerate(("taken", "free"), 1):
        harness.apply(Attach(name, "a", 1_000, 0), Register(instance(name, port=port), name))
    harness.apply(Register(instance("s-1", "stock", port=1)))
    for port in range(10, 20):
        harness.apply(Register(instance("x-1", "odd", port=port)))

    for session in list(harness.feed.catalog.sessions):
        harness.apply(Expire(session.id, session.attachment))

    assert await harness.listed() == ["free"]


@pytest.mark.parametrize("owner", ["odd", "s{}@guest"])
async def test_one_identity_cannot_displace_the_instances_of_another(
    owner: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(expired_instances, "BYTES_MAX", 3_000)
    harness = ExpiryHarness()
    for port, name in enumerate(("ann", *map(owner.format, range(8))), 1):
        harness.feed.catalog.identities.rules["guest"] = Mock()
        harness.apply(PutIdentity(name, Grants(register=("orders",)), name.encode().ljust(32)))
        generation = harness.feed.catalog.identities.by_name[name].generation
        harness.expire("ann-1" if port == 1 else f"odd-{port}", ActFor(name, generation), port=port)

    assert await harness.listed() == ["ann-1", "odd-7", "odd-8", "odd-9"]
