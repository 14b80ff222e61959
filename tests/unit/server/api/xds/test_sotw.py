"""Tests specific to the state-of-the-world xDS protocol."""

import pytest

from tests.unit.server.api.xds.world import World
from waypost._server.api.xds.resources import CDS, EDS, Kind
from waypost._server.api.xds.sotw import SotwRequest, SotwStream


def resource_names(stream: SotwStream, request: SotwRequest) -> list[str] | None:
    """What a request is answered with."""
    stream.receive(request)
    response = stream.take()
    return None if response is None else [resource.name for resource in response.resources]


@pytest.mark.parametrize(("kind", "names"), [(CDS, ()), (CDS, ("*",)), (EDS, ("orders",))])
@pytest.mark.parametrize("takes", [True, False])
def test_repeated_initial_request_resends_all_resources(
    kind: Kind, names: tuple[str, ...], takes: bool
) -> None:
    stream = SotwStream(World("orders"))

    for number in range(1, 4):
        assert resource_names(stream, SotwRequest(kind, names)) == ["orders"]
        if takes:
            assert resource_names(stream, SotwRequest(kind, names, str(number), "v")) is None


def test_extending_a_subscription_before_the_ack_sends_no_duplicates() -> None:
    stream = SotwStream(World("orders", "billing"))
    stream.receive(SotwRequest(EDS, ("orders",)))
    first = stream.take()
    assert first is not None

    assert resource_names(stream, SotwRequest(EDS, ("orders", "billing"))) is None
    names = ("orders", "billing")
    assert resource_names(stream, SotwRequest(EDS, names, first.nonce, "v")) == ["billing"]


def test_a_wildcard_that_was_left_and_is_asked_for_again_is_told_whole() -> None:
    stream = SotwStream(World("orders", "billing"))
    assert resource_names(stream, SotwRequest(CDS, ("*", "orders"))) == ["orders", "billing"]
    assert resource_names(stream, SotwRequest(CDS, ("orders",), "1", "v")) is None

    found = resource_names(stream, SotwRequest(CDS, ("*", "orders"), "1", "v"))

    assert found is not None
    assert sorted(found) == ["billing", "orders"]
