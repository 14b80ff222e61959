"""Tests specific to the incremental (delta) xDS protocol."""

import pytest

from tests.compat.xds.unit.fakes import FakeResources
from waypost._compat.xds.delta import DeltaRequest, DeltaStream
from waypost._compat.xds.limits import size_of
from waypost._compat.xds.resources import CDS, EDS, Kind

pytestmark = pytest.mark.slow


class Stream(DeltaStream):
    """A stream whose client acknowledges every response."""

    def respond_to(self, kind: Kind, request: DeltaRequest) -> tuple[list[str], list[str]] | None:
        """Send a request, and return the names of the sent and the removed resources."""
        self.receive(request)
        response = self.take()
        if response is None:
            return None
        self.receive(DeltaRequest(kind, nonce=response.nonce))
        assert self.take() is None
        return [resource.name for resource in response.resources], response.removed


def test_reconnect_gets_only_differences_to_initial_versions() -> None:
    stream = Stream(FakeResources("same", "newer", "new"))
    versions = {"same": "only", "newer": "old", "gone": "only"}

    received = stream.respond_to(CDS, DeltaRequest(CDS, initial=versions))

    assert received is not None
    assert (sorted(received[0]), received[1]) == (["new", "newer"], ["gone"])


def test_up_to_date_reconnect_gets_one_empty_response() -> None:
    stream = Stream(FakeResources("same"))

    assert stream.respond_to(CDS, DeltaRequest(CDS, initial={"same": "only"})) == ([], [])


def test_repeated_subscription_resends_resource() -> None:
    stream = Stream(FakeResources("orders"))

    for _ in range(2):
        assert stream.respond_to(EDS, DeltaRequest(EDS, ("orders",))) == (["orders"], [])


def test_subscribe_wins_over_unsubscribe_in_the_same_request() -> None:
    resources = FakeResources("orders")
    stream = Stream(resources)
    stream.respond_to(EDS, DeltaRequest(EDS, ("orders",)))

    assert stream.respond_to(EDS, DeltaRequest(EDS, ("orders",), ("orders",))) == (["orders"], [])
    resources.services["orders"] = 2
    assert stream.touch(["orders"])


def test_unsubscribed_resource_is_resent_under_a_wildcard() -> None:
    stream = Stream(FakeResources("orders", "billing"))
    stream.respond_to(CDS, DeltaRequest(CDS, ("*", "orders")))

    assert stream.respond_to(CDS, DeltaRequest(CDS, unsubscribe=("orders",))) == (["orders"], [])


def test_unsubscribed_resource_outside_wildcard_is_removed() -> None:
    stream = Stream(FakeResources("orders"))
    stream.respond_to(CDS, DeltaRequest(CDS, ("*", "billing")))

    assert stream.respond_to(CDS, DeltaRequest(CDS, unsubscribe=("billing",))) == ([], ["billing"])


def test_invalid_service_name_is_reported_removed_once() -> None:
    stream = Stream(FakeResources())

    assert stream.respond_to(EDS, DeltaRequest(EDS, ("orders:http",))) == ([], ["orders:http"])
    assert stream.respond_to(EDS, DeltaRequest(EDS, ("orders",))) == (["orders"], [])


def test_repeated_wildcard_resends_all_resources() -> None:
    resources = FakeResources("orders", "billing")
    stream = Stream(resources)

    for _ in range(3):
        assert stream.respond_to(CDS, DeltaRequest(CDS, ("*",))) == (["orders", "billing"], [])
    del resources.services["billing"]
    assert stream.respond_to(CDS, DeltaRequest(CDS, ("*",))) == (["orders"], ["billing"])


def test_explicit_wildcard_after_implicit_resends_resources() -> None:
    stream = Stream(FakeResources("orders"))
    stream.respond_to(CDS, DeltaRequest(CDS))

    assert stream.respond_to(CDS, DeltaRequest(CDS, ("*",))) == (["orders"], [])


def test_repeated_wildcard_also_resends_named_resources() -> None:
    stream = Stream(FakeResources("orders", "billing"))
    stream.respond_to(CDS, DeltaRequest(CDS, ("*", "orders:80")))

    received = stream.respond_to(CDS, DeltaRequest(CDS, ("*",)))

    assert received is not None
    assert (sorted(received[0]), received[1]) == (["billing", "orders", "orders:80"], [])


def test_resubscribed_wildcard_resends_all_resources() -> None:
    stream = Stream(FakeResources("orders", "billing"))
    stream.respond_to(CDS, DeltaRequest(CDS, ("*", "orders")))
    assert stream.respond_to(CDS, DeltaRequest(CDS, unsubscribe=("*",))) is None
    assert not stream.touch(["billing"])

    received = stream.respond_to(CDS, DeltaRequest(CDS, ("*",)))

    assert received is not None
    assert (sorted(received[0]), received[1]) == (["billing", "orders"], [])


def test_wildcard_dropped_and_added_together_resends_all() -> None:
    stream = Stream(FakeResources("orders"))
    stream.respond_to(CDS, DeltaRequest(CDS, ("*",)))

    assert stream.respond_to(CDS, DeltaRequest(CDS, ("*",), ("*",))) == (["orders"], [])


def test_dropped_names_count_until_they_are_processed() -> None:
    stream = Stream(FakeResources())
    for name in ("a", "b", "c"):
        stream.receive(DeltaRequest(EDS, (name,)))
        stream.receive(DeltaRequest(EDS, unsubscribe=(name,)))
    assert stream.size == size_of(["a", "b", "c"])

    assert stream.take() is None
    assert stream.size == 0


def test_initial_versions_count_until_they_are_processed() -> None:
    stream = Stream(FakeResources())
    stream.receive(DeltaRequest(CDS, initial={"gone": "only"}))
    assert stream.size == size_of(["gone"])

    assert stream.take() is not None
    assert stream.size == 0


def test_step_has_fewer_names_if_they_are_long() -> None:
    stream = Stream(FakeResources())
    stream.receive(DeltaRequest(EDS, tuple(f"{number:04000}" for number in range(100))))

    assert 0 < len(stream.due()) < 10
