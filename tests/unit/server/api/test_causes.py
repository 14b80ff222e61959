"""Only the registry sets the cause of a record's state."""

import pytest

from tests.support.native_harness import native_harness
from tests.unit.server.catalog.feed import Feed, instance
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import (
    Deregister,
    Detach,
    Expire,
    Register,
    SetHealth,
)
from waypost._base.protocol.native.frames import encode_frame
from waypost.model import Instance

WEB = Instance("web", "w", "web.invalid", 80)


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
