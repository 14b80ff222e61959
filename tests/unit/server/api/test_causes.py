"""A record's cause decides how the APIs treat it, and the wording of its reason does not."""

import pytest

from tests.support.native_harness import native_harness
from tests.support.nodes import LocalServer
from tests.unit.server.catalog.feed import Feed, instance
from waypost._compat.eureka.bodies import override_of, status_of
from waypost._protocol.native import wire
from waypost._protocol.native.commands import (
    Deregister,
    Detach,
    Expire,
    OperatorValues,
    Override,
    Register,
    SetHealth,
)
from waypost._protocol.native.frames import encode_frame
from waypost.model import Instance

WEB = Instance("web", "w", "web.invalid", 80)


@pytest.mark.parametrize(
    "why",
    [
        "drained by an operator: Eureka status DOWN",
        "its Nacos client registered it as not enabled",
        "registered as OUT_OF_SERVICE",
        "status UNKNOWN",
        "override: UP",
    ],
)
async def test_providers_reason_changes_nothing(server: LocalServer, why: str) -> None:
    def shown() -> tuple[str, str]:
        (record,) = server.node.catalog.records("web")
        return status_of(record, is_resolvable=True), override_of(record)

    await server.registry.register(WEB, ttl_ms=0)
    await server.registry.write([Override("web", "w", OperatorValues(enabled=True))])

    await server.registry.set_health("web", "w", "critical", why)
    assert shown() == ("DOWN", "UNKNOWN")
    await server.registry.set_health("web", "w", "draining", why)
    assert shown() == ("OUT_OF_SERVICE", "OUT_OF_SERVICE")
    await server.registry.set_health("web", "w", "passing")
    assert shown() == ("UP", "UNKNOWN")


@pytest.mark.parametrize(
    "command",
    [Register(WEB, cause="maintenance"), SetHealth("web", "w", "draining", cause="maintenance")],
)
async def test_client_cannot_set_a_cause(command: Register | SetHealth) -> None:
    async with native_harness() as native:
        peer = await native.connect()
        peer.raw(encode_frame(wire.WRITE, 7, wire.encode([command])))
        kind, _, body = await peer.frame()

    assert kind == wire.FAULT
    assert b"Only the registry" in body


def test_removal_has_the_cause_of_its_command() -> None:
    feed = Feed()
    attachment = feed.attach("a")
    feed.attach("b")
    feed.apply(Register(instance("a"), "a"), Register(instance("b"), "b"))
    feed.apply(Register(instance("c")), Register(instance("d")))

    feed.apply(
        Expire("a", attachment, "session ended"),
        Detach("b"),
        Deregister("orders", "c"),
        Deregister("orders", "d", crash="killed"),
    )

    assert [each.record.cause for each in feed.changes] == ["lost", "removed", "removed", "crashed"]
