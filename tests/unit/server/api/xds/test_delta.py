"""Tests specific to the incremental (delta) xDS protocol."""

from tests.unit.server.api.xds.world import World
from waypost._server.api.xds.delta import DeltaRequest, DeltaStream
from waypost._server.api.xds.resources import CDS, EDS, Kind
from waypost._server.api.xds.stream import size_of


class Stream(DeltaStream):
    """A stream whose client takes everything."""

    def respond_to(self, kind: Kind, request: DeltaRequest) -> tuple[list[str], list[str]] | None:
        """What a request is answered with: the resources, and what is gone."""
        self.receive(request)
        response = self.take()
        if response is None:
            return None
        self.receive(DeltaRequest(kind, nonce=response.nonce))
        assert self.take() is None
        return [resource.name for resource in response.resources], response.removed


def test_one_that_comes_back_is_told_what_differs() -> None:
    stream = Stream(World("same", "newer", "new"))
    versions = {"same": "only", "newer": "old", "gone": "only"}

    received = stream.respond_to(CDS, DeltaRequest(CDS, initial=versions))

    assert received is not None
    assert (sorted(received[0]), received[1]) == (["new", "newer"], ["gone"])


def test_one_that_comes_back_and_knows_everything_is_told_so_once() -> None:
    stream = Stream(World("same"))

    assert stream.respond_to(CDS, DeltaRequest(CDS, initial={"same": "only"})) == ([], [])


def test_repeated_subscription_resends_resource() -> None:
    stream = Stream(World("orders"))

    for _ in range(2):
        assert stream.respond_to(EDS, DeltaRequest(EDS, ("orders",))) == (["orders"], [])


def test_subscribe_wins_over_unsubscribe_in_the_same_request() -> None:
    world = World("orders")
    stream = Stream(world)
    stream.respond_to(EDS, DeltaRequest(EDS, ("orders",)))

    assert stream.respond_to(EDS, DeltaRequest(EDS, ("orders",), ("orders",))) == (["orders"], [])
    world.services["orders"] = 2
    assert stream.touch(["orders"])


def test_unsubscribed_resource_is_resent_if_the_wildcard_covers_it() -> None:
    stream = Stream(World("orders", "billing"))
    stream.respond_to(CDS, DeltaRequest(CDS, ("*", "orders")))

    assert stream.respond_to(CDS, DeltaRequest(CDS, unsubscribe=("orders",))) == (["orders"], [])


def test_unsubscribed_resource_is_removed_unless_the_wildcard_covers_it() -> None:
    stream = Stream(World("orders"))
    stream.respond_to(CDS, DeltaRequest(CDS, ("*", "billing")))

    assert stream.respond_to(CDS, DeltaRequest(CDS, unsubscribe=("billing",))) == ([], ["billing"])


def test_invalid_service_name_is_reported_removed_once() -> None:
    stream = Stream(World())

    assert stream.respond_to(EDS, DeltaRequest(EDS, ("orders:http",))) == ([], ["orders:http"])
    assert stream.respond_to(EDS, DeltaRequest(EDS, ("orders",))) == (["orders"], [])


def test_a_wildcard_that_is_asked_for_again_is_told_again() -> None:
    world = World("orders", "billing")
    stream = Stream(world)

    for _ in range(3):
        assert stream.respond_to(CDS, DeltaRequest(CDS, ("*",))) == (["orders", "billing"], [])
    del world.services["billing"]
    assert stream.respond_to(CDS, DeltaRequest(CDS, ("*",))) == (["orders"], ["billing"])


def test_a_wildcard_that_was_never_named_is_told_again_when_it_is() -> None:
    stream = Stream(World("orders"))
    stream.respond_to(CDS, DeltaRequest(CDS))

    assert stream.respond_to(CDS, DeltaRequest(CDS, ("*",))) == (["orders"], [])


def test_a_wildcard_beside_names_is_told_again_with_them() -> None:
    stream = Stream(World("orders", "billing"))
    stream.respond_to(CDS, DeltaRequest(CDS, ("*", "orders:80")))

    received = stream.respond_to(CDS, DeltaRequest(CDS, ("*",)))

    assert received is not None
    assert (sorted(received[0]), received[1]) == (["billing", "orders", "orders:80"], [])


def test_a_wildcard_that_was_left_and_is_asked_for_again_is_told_whole() -> None:
    stream = Stream(World("orders", "billing"))
    stream.respond_to(CDS, DeltaRequest(CDS, ("*", "orders")))
    assert stream.respond_to(CDS, DeltaRequest(CDS, unsubscribe=("*",))) is None
    assert not stream.touch(["billing"])

    received = stream.respond_to(CDS, DeltaRequest(CDS, ("*",)))

    assert received is not None
    assert (sorted(received[0]), received[1]) == (["billing", "orders"], [])


def test_one_that_left_and_asks_for_the_wildcard_at_once_is_told_whole() -> None:
    stream = Stream(World("orders"))
    stream.respond_to(CDS, DeltaRequest(CDS, ("*",)))

    assert stream.respond_to(CDS, DeltaRequest(CDS, ("*",), ("*",))) == (["orders"], [])


def test_dropped_names_count_until_they_are_processed() -> None:
    stream = Stream(World())
    for name in ("a", "b", "c"):
        stream.receive(DeltaRequest(EDS, (name,)))
        stream.receive(DeltaRequest(EDS, unsubscribe=(name,)))
    assert stream.size == size_of(["a", "b", "c"])

    assert stream.take() is None
    assert stream.size == 0


def test_initial_versions_count_until_they_are_processed() -> None:
    stream = Stream(World())
    stream.receive(DeltaRequest(CDS, initial={"gone": "only"}))
    assert stream.size == size_of(["gone"])

    assert stream.take() is not None
    assert stream.size == 0


def test_step_has_fewer_names_if_they_are_long() -> None:
    stream = Stream(World())
    stream.receive(DeltaRequest(EDS, tuple(f"{number:04000}" for number in range(100))))

    assert 0 < len(stream.due()) < 10
