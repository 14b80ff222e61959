"""Tests for both xDS protocol variants, including requests and responses that cross."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.compat.xds.unit.fakes import KINDS, Client, FakeResources
from waypost._compat.xds.delta import DeltaStream
from waypost._compat.xds.dirty_names import NAMES_AT_ONCE
from waypost._compat.xds.limits import NAMES_MAX
from waypost._compat.xds.resources import CDS, EDS, LDS, RDS, RESPONSE_BYTES_MAX
from waypost._compat.xds.sotw import SotwStream
from waypost.errors import Overloaded

pytestmark = pytest.mark.slow

BOTH = pytest.mark.parametrize("protocol", [SotwStream, DeltaStream])
Protocol = type[SotwStream] | type[DeltaStream]


def client_of(protocol: Protocol, *services: str) -> Client:
    resources = FakeResources(*services)
    return Client(resources, protocol(resources))


def chain(client: Client, *names: str) -> None:
    """Subscribe to one type after another, as gRPC does."""
    for kind in (LDS, RDS, CDS, EDS):
        client.request(kind, *names)
        client.settle()


@BOTH
def test_acknowledged_resources_are_not_resent(protocol: Protocol) -> None:
    client = client_of(protocol, "orders")

    chain(client, "orders")

    assert client.have == {LDS: {"orders": "only"}, RDS: {"orders": "only"},
                           CDS: {"orders": "only"}, EDS: {"orders": "v1"}}  # fmt: skip
    client.stream.touch(["orders"])  # The service has changed, but its resources have not.
    assert client.settle() == []


@BOTH
def test_change_is_sent_only_to_subscribers(protocol: Protocol) -> None:
    client = client_of(protocol, "orders", "billing")
    chain(client, "orders")

    client.change("billing", 2)
    assert client.settle() == []
    client.change("orders", 2)
    assert client.settle() == [(EDS, ["orders"], [])]


@BOTH
def test_changes_before_an_ack_are_coalesced(protocol: Protocol) -> None:
    client = client_of(protocol, "orders")
    chain(client, "orders")

    for version in range(2, 10):
        client.change("orders", version)
        client.push()
    assert len(client.responses) == 1
    client.settle()

    assert client.have[EDS] == {"orders": "v9"}
    assert len(client.log) == 2


@BOTH
def test_responses_follow_dependency_order(
    protocol: Protocol,
) -> None:
    client = client_of(protocol, "orders")
    for kind in KINDS:
        client.request(kind, "orders")
        client.stream.receive(client.requests.popleft())  # type: ignore[arg-type]

    client.push()

    assert [response.kind for response in client.responses] == [CDS, EDS, LDS, RDS]


@BOTH
def test_removing_and_adding_a_service_changes_only_endpoints(protocol: Protocol) -> None:
    client = client_of(protocol, "orders")
    chain(client, "orders")

    client.change("orders", 0)
    assert client.settle() == [(EDS, ["orders"], [])]
    assert client.have[EDS] == {"orders": "v0"}

    client.change("orders", 5)
    assert client.settle() == [(EDS, ["orders"], [])]
    assert client.have[EDS] == {"orders": "v5"}


@BOTH
@pytest.mark.parametrize("kind", [CDS, EDS])
def test_resubscribing_resends_resource(protocol: Protocol, kind: str) -> None:
    client = client_of(protocol, "orders", "billing")
    client.request(kind, "orders", "billing")
    client.settle()

    client.request(kind, less=("orders",))
    assert client.settle() == []
    assert set(client.have[kind]) == {"billing"}
    client.request(kind, "orders")
    client.settle()

    assert set(client.have[kind]) == {"orders", "billing"}


@BOTH
def test_resubscribing_during_a_response_resends_resource(protocol: Protocol) -> None:
    client = client_of(protocol, "orders", "billing")
    client.request(EDS, "orders", "billing")
    client.settle()

    client.change("billing", 2)
    client.push()
    client.request(EDS, less=("orders",))  # This request crosses the response.
    client.request(EDS, "orders")
    client.settle()

    assert client.have[EDS] == {"orders": "v1", "billing": "v2"}


@BOTH
def test_unsubscribed_resource_stays_only_under_a_wildcard(protocol: Protocol) -> None:
    client = client_of(protocol, "orders")
    client.request(CDS, "orders", "unknown", wildcard=True)
    client.request(CDS, less=("orders", "unknown"))

    client.settle()

    assert set(client.have[CDS]) == {"orders"}


@BOTH
def test_unsubscribing_ends_the_wildcard(protocol: Protocol) -> None:
    client = client_of(protocol, "orders", "billing")
    client.request(CDS, "orders", wildcard=True)
    client.settle()
    assert set(client.have[CDS]) == {"orders", "billing"}

    client.is_wild = False
    client.request(CDS, less=("*",))
    client.settle()
    client.change("users", 1)

    assert client.settle() == []


@BOTH
def test_wildcard_follows_added_and_removed_services(protocol: Protocol) -> None:
    client = client_of(protocol, "orders", "team-a/billing")
    client.request(CDS)
    client.settle()
    assert set(client.have[CDS]) == {"orders", "billing.service.team-a.ns"}

    client.change("users", 1)
    client.change("orders", 0)
    client.settle()
    assert set(client.have[CDS]) == {"users", "billing.service.team-a.ns"}


@BOTH
def test_wildcard_for_listeners_gets_no_empty_response(protocol: Protocol) -> None:
    client = client_of(protocol, "orders")

    client.request(LDS)

    assert client.settle() == []


@BOTH
def test_nack_names_the_resources_and_causes_no_resend(protocol: Protocol) -> None:
    client = client_of(protocol, "orders")
    client.request(EDS, "orders")
    client.serve()
    response = client.responses.popleft()

    client.respond(response, error="bad endpoint")
    refusal = client.stream.receive(client.requests.popleft())  # type: ignore[arg-type]

    assert refusal is not None
    assert (refusal.kind, refusal.names, refusal.why) == (EDS, ["orders"], "bad endpoint")
    assert client.stream.take() is None
    client.change("orders", 2)
    assert client.stream.take() is not None


@BOTH
def test_nack_with_an_outdated_nonce_is_ignored(protocol: Protocol) -> None:
    client = client_of(protocol, "orders")
    client.request(EDS, "orders")
    client.serve()
    old = client.responses[0]
    client.settle()
    client.change("orders", 2)
    client.push()

    client.respond(old, error="too late")
    refusal = client.stream.receive(client.requests.popleft())  # type: ignore[arg-type]
    client.change("orders", 3)

    assert refusal is None
    assert client.stream.take() is None  # The latest response still awaits its ACK.


@BOTH
def test_unsupported_type_gets_no_response(protocol: Protocol) -> None:
    client = client_of(protocol, "orders")

    client.request("type.googleapis.com/envoy.service.runtime.v3.Runtime", "x")
    client.serve()

    assert not client.responses


@BOTH
def test_large_endpoint_response_is_split_into_chunks(protocol: Protocol) -> None:
    names = [f"s{n}" for n in range(10)]
    client = client_of(protocol, *names)
    client.resources.size = RESPONSE_BYTES_MAX // 3

    client.request(EDS, *names)
    received = client.settle()

    assert len(received) == 3
    assert sorted(name for _, some, _ in received for name in some) == names


@BOTH
def test_number_of_subscribed_names_is_limited(protocol: Protocol) -> None:
    client = client_of(protocol)

    client.request(EDS, *(f"s{n}" for n in range(NAMES_MAX + 1)))

    with pytest.raises(Overloaded, match="the limit is 50000"):
        client.serve()


@BOTH
def test_touch_all_resynchronizes_every_resource(protocol: Protocol) -> None:
    client = client_of(protocol, "orders", "billing")
    client.request(CDS)
    client.request(EDS, "orders", "billing")
    client.settle()

    client.resources.services = {"orders": 1, "users": 1}
    client.stream.touch_all()

    received = client.settle()
    assert {kind for kind, _, _ in received} == {CDS, EDS}
    assert set(client.have[CDS]) == {"orders", "users"}
    assert client.have[EDS] == {"orders": "v1", "billing": "v0"}


services = st.sampled_from(["a", "n/c"])
requested = st.sampled_from(["a", "c.n", "a:80", "no.such.thing"])
kinds = st.sampled_from([CDS, EDS])  # CDS sends the full state, and EDS does not.
steps = st.lists(
    st.one_of(
        st.tuples(st.just("change"), services, st.integers(0, 3)),
        st.tuples(st.just("subscribe"), kinds, requested),
        st.tuples(st.just("unsubscribe"), kinds, requested),
        st.just(("settle",)),
        st.just(("serve",)),
        st.just(("receive",)),
        st.just(("push",)),
    ),
    max_size=60,
)


@BOTH
@pytest.mark.parametrize("names_per_step", [1, NAMES_AT_ONCE])
@given(wildcard=st.booleans(), steps=steps)
def test_client_converges_under_any_interleaving(
    protocol: Protocol, names_per_step: int, wildcard: bool, steps: list[tuple[str, ...]]
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("waypost._compat.xds.dirty_names.NAMES_AT_ONCE", names_per_step)
        check_convergence(client_of(protocol, "a"), wildcard, steps)


def check_convergence(client: Client, wildcard: bool, steps: list[tuple[str, ...]]) -> None:
    if wildcard:
        client.request(CDS, wildcard=True)
    for step in steps:
        match step:
            case ("change", service, version):
                client.change(service, int(version))
            case ("subscribe", kind, name):
                if name not in client.names.get(kind, ()):
                    client.request(kind, name)
            case ("unsubscribe", kind, name):
                if name in client.names.get(kind, ()):
                    client.request(kind, less=(name,))
            case ("serve",) if client.requests:
                client.serve()
            case ("receive",) if client.responses:
                client.receive()
            case ("settle",):
                client.settle()
            case ("push",):
                client.push()
        outstanding = [response.kind for response in client.responses]
        assert len(outstanding) == len(set(outstanding)), "one response of a type at a time"
    client.settle()

    for kind in KINDS:
        names = dict.fromkeys(name for name in client.names.get(kind, ()) if name != "*")
        if wildcard and kind == CDS:
            names.update(dict.fromkeys(client.resources.names()))
        expected = {
            n: r.version for n in names if (r := client.resources.find(kind, n)) is not None
        }
        assert client.have[kind] == expected, kind


@BOTH
def test_large_wildcard_is_built_in_steps(protocol: Protocol) -> None:
    client = client_of(protocol, *(f"s{n}" for n in range(4 * NAMES_AT_ONCE)))
    client.request(CDS, wildcard=True)
    client.stream.receive(client.requests.popleft())  # type: ignore[arg-type]

    assert len(client.stream.due()) == NAMES_AT_ONCE
    responses = client.settle()

    assert list(client.have[CDS]) == client.resources.names()
    assert len(responses) == (1 if protocol is SotwStream else 4)


@BOTH
def test_constant_changes_do_not_hold_back_responses(protocol: Protocol) -> None:
    busy = [f"s{n}" for n in range(2 * NAMES_AT_ONCE)]
    client = client_of(protocol, "orders", *busy)
    client.request(CDS, wildcard=True)
    client.request(EDS, "orders")

    for _ in range(40):
        client.stream.touch(busy)
        while client.requests:
            client.stream.receive(client.requests.popleft())  # type: ignore[arg-type]
        if (response := client.stream.take()) is not None:
            client.responses.append(response)
            client.receive()

    assert sorted(client.have[CDS]) == sorted(client.resources.names())
    assert list(client.have[EDS]) == ["orders"]
