"""Lanes have names of their own, need to be enabled, and are announced to watchers."""

import pytest

from tests.support.nodes import LocalServer
from tests.unit.server.api.test_splits import connect
from waypost._protocol.access.identities import (
    Grants,
    covers_service,
    may_register,
    validate_grants,
)
from waypost._protocol.native import wire
from waypost._protocol.native.commands import Apply, Deregister
from waypost._protocol.native.declarations import DeclaredNamespace, DeclaredService
from waypost.errors import Rejected
from waypost.model import qualified, validate_service

STAGING = {"staging": DeclaredNamespace(lanes=True)}


@pytest.mark.parametrize(
    ("name", "full"),
    [
        ("ratings", "staging/ratings"),
        ("ratings~Fix-42", "staging/ratings~fix-42"),
        ("prod/ratings", "prod/ratings"),
        ("ratings.service.prod.ns~fix-42", "prod/ratings~fix-42"),
        ("/ratings", "ratings"),
    ],
)
def test_default_namespace_applies_only_to_bare_names(name: str, full: str) -> None:
    assert validate_service(qualified(name, "staging")) == full


def test_grants_are_limited_to_their_namespace() -> None:
    given = Grants(resolve=("*", "/login"), lanes=("ratings",), namespace="staging")
    grants = validate_grants(given)

    assert validate_grants(grants) == grants
    names = ["staging/orders", "login", "login~a", "orders", "prod/orders"]
    assert [name for name in names if covers_service(grants.resolve, name)] == names[:3]
    names = ["staging/ratings~a", "staging/ratings", "prod/ratings~a", "staging/orders~a"]
    assert [name for name in names if may_register(grants, name)] == names[:1]


async def test_lanes_are_off_unless_enabled(server: LocalServer) -> None:
    closed = {"staging/payments": DeclaredService(lanes=False)}
    await server.features.registry.write([Apply("git", closed, STAGING)])

    await server.register("staging/ratings~fix-42", "r-1")
    for name in ("ratings~fix-42", "staging/payments~fix-42"):
        with pytest.raises(Rejected, match="does not allow lanes"):
            await server.register(name, "r-1")

    catalog = server.features.registry.node.catalog
    assert (catalog.service_names(), catalog.lane_names()) == ([], ["staging/ratings~fix-42"])


async def test_watcher_that_catches_up_learns_the_lanes(server: LocalServer) -> None:
    await server.features.registry.write([Apply("git", namespaces=STAGING)])
    peer = await connect(server)
    peer.request(wire.WATCH, wire.Watch("staging/ratings", rule=True))
    await peer.fence()
    (connection,) = server.native.connections

    connection.pause_writing()
    await server.register("staging/ratings~a", "r-1")
    await server.register("staging/ratings", "r-1")
    connection.resume_writing()

    assert [kind for kind, _, _ in await peer.fence()] == [wire.LANES, wire.CHANGES]
    peer.close()


async def test_watchers_of_a_service_learn_its_lanes(server: LocalServer) -> None:
    write = server.features.registry.write
    await write([Apply("git", namespaces=STAGING)])
    peer = await connect(server)
    peer.request(wire.WATCH, wire.Watch("staging/ratings", rule=True))
    await peer.fence()

    async def announced() -> list[tuple[str, ...]]:
        frames = await peer.fence()
        return [wire.decode_lanes(body) for kind, _, body in frames if kind == wire.LANES]

    await server.register("staging/ratings~b", "r-1")
    await server.register("staging/ratings~a", "r-1")
    await write([Deregister("staging/ratings~b", "r-1")])
    await write([Apply("git", prunes=True)])

    assert await announced() == [("b",), ("a", "b"), ("a",), ()]
    peer.close()
