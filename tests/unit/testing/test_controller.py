"""Tests for controlling a test registry, and for the effects on providers and consumers."""

import json
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import waypost
from tests.support.processes import ProviderProcess
from tests.support.waiting import TIMEOUT_S
from waypost import ServiceConsumer, ServiceProvider
from waypost._client.blocking import BlockingRegistration, BlockingRegistry, BlockingService
from waypost.testing import _controller
from waypost.testing._registry import TemporaryRegistry

pytestmark = pytest.mark.slow


@contextmanager
def connected(*, count: int = 1) -> Iterator[list[BlockingRegistry]]:
    """Yield clients that each have their own connection."""
    clients = [waypost.connect().blocking() for _ in range(count)]
    try:
        yield clients
    finally:
        for client in clients:
            client.close()


def provide(client: BlockingRegistry, n: int, **more: float) -> BlockingRegistration:
    return client.register("orders", host=f"127.1.0.{n}", port=8080, id=f"o-{n}", **more)  # type: ignore[arg-type]


def picked(service: BlockingService) -> set[str]:
    return {service.pick().id for _ in range(40)}


def ids(registry: TemporaryRegistry, health: str = "resolvable") -> list[str]:
    return [each.id for each in registry.instances("orders", health)]  # type: ignore[arg-type]


# Time


def test_lease_expires_only_when_the_clock_is_advanced(waypost_registry: TemporaryRegistry) -> None:
    with connected() as [provider]:
        provide(provider, 1, ttl=0.5)
        waypost_registry.silence("o-1")

        time.sleep(0.8)  # More than the lease elapses in real time.
        assert ids(waypost_registry) == ["o-1"]
        waypost_registry.clock.advance(0.49)
        assert ids(waypost_registry) == ["o-1"]
        waypost_registry.clock.advance(0.01)
        assert ids(waypost_registry) == []


def test_silenced_provider_expires_and_is_no_longer_picked(
    waypost_registry: TemporaryRegistry,
) -> None:
    with connected(count=3) as [first, second, consumer]:
        hanging = provide(first, 1)
        provide(second, 2)
        orders = consumer.service("orders", "round_robin")
        assert picked(orders) == {"o-1", "o-2"}

        waypost_registry.silence(hanging)
        waypost_registry.clock.advance(10)

        assert picked(orders) == {"o-2"}  # advance() has already waited for the consumer.
        assert ids(waypost_registry, "any") == ["o-2"]


@pytest.mark.parametrize("ttl", [0.5, 10.0])
def test_responsive_provider_keeps_its_lease(
    waypost_registry: TemporaryRegistry, ttl: float
) -> None:
    with connected(count=2) as [provider, consumer]:
        provide(provider, 1, ttl=ttl)
        orders = consumer.service("orders")
        changes = consumer.watch("orders")
        assert next(changes).kind == "up"

        waypost_registry.clock.advance(120)

        assert ids(waypost_registry) == ["o-1"]
        (record,) = consumer.resolve("orders").instances
        assert record.incarnation == orders.pick().incarnation, "the instance must not have expired"


@pytest.fixture
def child(waypost_registry: TemporaryRegistry) -> Iterator[ProviderProcess]:
    with ProviderProcess(waypost_registry.address, "orders", "child", ttl=1) as process:
        process.wait_registered()
        yield process


def test_provider_in_another_process_keeps_its_lease(
    waypost_registry: TemporaryRegistry, child: ProviderProcess
) -> None:
    waypost_registry.clock.advance(20)

    assert ids(waypost_registry) == ["child"]


def test_paused_process_expires_only_after_its_whole_lease(
    waypost_registry: TemporaryRegistry, child: ProviderProcess
) -> None:
    def advance_while_paused(seconds: float) -> None:
        child.pause()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(_controller, "RESPONSE_TIMEOUT_S", 0.1)
            waypost_registry.clock.advance(seconds)

    advance_while_paused(0.9)
    assert ids(waypost_registry) == ["child"]
    child.resume()
    waypost_registry.settle()
    waypost_registry.clock.advance(5)
    assert ids(waypost_registry) == ["child"]

    advance_while_paused(1)
    assert ids(waypost_registry) == []

    child.resume()
    waypost_registry.wait_for("orders", 1, timeout=TIMEOUT_S)


def test_clock_cannot_move_backward(waypost_registry: TemporaryRegistry) -> None:
    with pytest.raises(waypost.Invalid, match="cannot move backward"):
        waypost_registry.clock.advance(-1)


# Failures


def test_killed_provider_is_suspect_until_its_grace_period_ends(
    waypost_registry: TemporaryRegistry,
) -> None:
    with connected(count=3) as [first, second, consumer]:
        provide(first, 1)
        provide(second, 2, grace=2)
        orders = consumer.service("orders", "round_robin")
        assert picked(orders) == {"o-1", "o-2"}

        waypost_registry.kill("o-2")

        assert picked(orders) == {"o-1"}
        assert [(i.id, i.suspect) for i in waypost_registry.instances("orders", "any")] == [
            ("o-1", False),
            ("o-2", True),
        ]
        waypost_registry.clock.advance(2)
        assert ids(waypost_registry, "any") == ["o-1"]


def test_silenced_provider_can_be_killed(waypost_registry: TemporaryRegistry) -> None:
    with connected() as [provider]:
        provide(provider, 1, grace=0)
        waypost_registry.silence("o-1")
        assert ids(waypost_registry) == ["o-1"]

        waypost_registry.kill("o-1")

        assert ids(waypost_registry, "any") == []


@pytest.mark.parametrize("failure", ["silence", "kill"])
def test_revived_provider_registers_again(
    waypost_registry: TemporaryRegistry, failure: str
) -> None:
    with connected() as [provider]:
        registration = provide(provider, 1)
        getattr(waypost_registry, failure)(registration)
        waypost_registry.clock.advance(20)
        assert ids(waypost_registry) == []

        waypost_registry.revive(registration)

        waypost_registry.wait_for("orders", 1, timeout=TIMEOUT_S)
        assert registration.state == "registered"


def test_silenced_provider_closes_without_waiting(
    waypost_registry: TemporaryRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("registration", "session"):
        monkeypatch.setattr(f"waypost._client.provider.{module}.GOODBYE_S", 3_600)
    with connected() as [provider]:
        registration = provide(provider, 1)
        waypost_registry.silence(registration)

        registration.set_health("critical")
        registration.deregister()

    assert ids(waypost_registry) == ["o-1"], "the registry must not have received those writes"


def test_provider_can_be_named_by_id_address_url_or_object(
    waypost_registry: TemporaryRegistry,
) -> None:
    names: list[object] = ["o-1", "orders/o-1", "127.1.0.1:8080", "http://127.1.0.1:8080"]
    for name in names:
        with connected() as [client]:
            provide(client, 1)
            waypost_registry.kill(name)  # type: ignore[arg-type]
            assert waypost_registry.instances("orders")[0].suspect
        waypost_registry.clock.advance(2)
    with ServiceProvider("orders", "http://127.1.0.9:80/v1") as provider:
        waypost_registry.kill(provider)
        assert waypost_registry.instances("orders")[0].suspect


def test_unknown_instance_cannot_be_silenced(waypost_registry: TemporaryRegistry) -> None:
    with connected() as [client]:
        provide(client, 1)

        with pytest.raises(waypost.UnknownInstance, match=r"'o-9' is not registered.*orders/o-1"):
            waypost_registry.silence("o-9")
        with pytest.raises(waypost.UnknownInstance, match="neither silenced nor killed"):
            waypost_registry.revive("o-1")


def test_ambiguous_provider_name_is_rejected(waypost_registry: TemporaryRegistry) -> None:
    with connected(count=2) as [one, other]:
        one.register("orders", host="127.1.0.1", port=80, id="same")
        other.register("invoices", host="127.1.0.1", port=81, id="same")

        with pytest.raises(waypost.Invalid, match=r"is ambiguous.*: invoices/same.*orders/same"):
            waypost_registry.kill("same")
        waypost_registry.kill("invoices/same")


def test_permanent_instance_cannot_be_silenced(waypost_registry: TemporaryRegistry) -> None:
    with connected() as [client]:
        provide(client, 1, ttl=0)

        with pytest.raises(waypost.Invalid, match="has no connection to the registry"):
            waypost_registry.silence("o-1")


def test_consumers_keep_their_views_after_the_registry_stops(
    waypost_registry: TemporaryRegistry,
) -> None:
    with connected(count=2) as [provider, consumer]:
        provide(provider, 1)
        orders = consumer.service("orders")
        assert picked(orders) == {"o-1"}

        waypost_registry.stop()
        waypost_registry.stop()

        assert picked(orders) == {"o-1"}


# Inspection


def test_settle_waits_until_consumers_have_each_change(
    waypost_registry: TemporaryRegistry,
) -> None:
    with connected(count=2) as [provider, consumer]:
        registration = provide(provider, 1)
        provide(provider, 2)
        orders = consumer.service("orders", "round_robin")
        assert picked(orders) == {"o-1", "o-2"}

        for health, expected in [("critical", {"o-2"}), ("passing", {"o-1", "o-2"})] * 10:
            registration.set_health(health)  # type: ignore[arg-type]
            waypost_registry.settle()
            assert picked(orders) == expected


def test_wait_for_timeout_lists_the_registered_instances(
    waypost_registry: TemporaryRegistry,
) -> None:
    with connected() as [provider]:
        provide(provider, 1).set_health("critical", "no database")

        waypost_registry.wait_for("orders", 0)
        with pytest.raises(AssertionError) as raised:
            waypost_registry.wait_for("orders", 2, timeout=0.05)

    assert str(raised.value) == (
        "Expected 2 usable instances of orders within 0.05 s, but found 0. Registered instances: "
        "orders/o-1 (critical: no database)."
    )


def test_http_api_opens_on_first_use(waypost_registry: TemporaryRegistry) -> None:
    with connected() as [provider]:
        provide(provider, 1)
        url = f"http://{waypost_registry.http_address}/api/v1/services/orders"
        assert waypost_registry.http_address in url

        with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:
            reply = json.load(response)

    assert [each["id"] for each in reply["instances"]] == ["o-1"]


def test_simple_api_uses_the_test_registry_by_default(waypost_registry: TemporaryRegistry) -> None:
    with (
        ServiceProvider("orders", "http://127.1.0.1:9001") as hanging,
        ServiceProvider("orders", "http://127.1.0.2:9001"),
        ServiceConsumer(policy="round_robin") as consumer,
    ):
        both = {consumer.get_service_url("orders") for _ in range(10)}
        assert both == {"http://127.1.0.1:9001", "http://127.1.0.2:9001"}

        waypost_registry.silence(hanging)
        waypost_registry.clock.advance(10)

        assert {consumer.get_service_url("orders") for _ in range(10)} == {"http://127.1.0.2:9001"}


def test_errors_are_not_chained_to_the_event_loop_check(
    waypost_registry: TemporaryRegistry,
) -> None:
    with pytest.raises(waypost.UnknownInstance) as caught:
        waypost_registry.kill("nope")

    assert caught.value.__context__ is None
