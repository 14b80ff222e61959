"""Tests specific to the state-of-the-world xDS protocol."""

import pytest

from tests.compat.xds.unit.fakes import FakeResources
from waypost._compat.xds.resources import CDS, EDS, Kind
from waypost._compat.xds.sotw import SotwRequest, SotwStream

pytestmark = pytest.mark.slow


def resource_names(stream: SotwStream, request: SotwRequest) -> list[str] | None:
    """Send a request, and return the names in its response."""
    stream.receive(request)
    response = stream.take()
    return None if response is None else [resource.name for resource in response.resources]


@pytest.mark.parametrize(("kind", "names"), [(CDS, ()), (CDS, ("*",)), (EDS, ("orders",))])
@pytest.mark.parametrize("acknowledges", [True, False])
def test_repeated_initial_request_resends_all_resources(
    kind: Kind, names: tuple[str, ...], acknowledges: bool
) -> None:
    stream = SotwStream(FakeResources("orders"))

    for number in range(1, 4):
        assert resource_names(stream, SotwRequest(kind, names)) == ["orders"]
        if acknowledges:
            assert resource_names(stream, SotwRequest(kind, names, str(number), "v")) is None


def test_subscription_extended_before_ack_sends_no_duplicates() -> None:
    stream = SotwStream(FakeResources("orders", "billing"))
    stream.receive(SotwRequest(EDS, ("orders",)))
    first = stream.take()
    assert first is not None

    assert resource_names(stream, SotwRequest(EDS, ("orders", "billing"))) is None
    names = ("orders", "billing")
    assert resource_names(stream, SotwRequest(EDS, names, first.nonce, "v")) == ["billing"]


def test_resubscribed_wildcard_resends_all_resources() -> None:
    stream = SotwStream(FakeResources("orders", "billing"))
    assert resource_names(stream, SotwRequest(CDS, ("*", "orders"))) == ["orders", "billing"]
    assert resource_names(stream, SotwRequest(CDS, ("orders",), "1", "v")) is None

    names = resource_names(stream, SotwRequest(CDS, ("*", "orders"), "1", "v"))

    assert names is not None
    assert sorted(names) == ["billing", "orders"]
