"""Tests for converting instances into xDS endpoints and localities."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.compat.xds.unit.records import record
from waypost._base.protocol.routing.offers import serving
from waypost._compat.xds.endpoints import (
    localities_of,
    numeric,
)
from waypost._compat.xds.names import version_in
from waypost._server.runtime.chunking import at_once
from waypost.model import HEALTHS, Record

pytestmark = pytest.mark.slow


def weights_of(records: list[Record]) -> list[int]:
    return [e.weight for each in at_once(localities_of(records, None)) for e in each.endpoints]


def test_duplicate_address_prefers_healthy_then_newer() -> None:
    stale = record("a", health="critical", revision=9, weight=5)
    back = record("b", revision=3)
    newer = record("c", revision=4, weight=7)

    assert weights_of([stale, back]) == [1]
    assert weights_of([back, newer]) == [7]


def test_host_names_are_omitted_and_addresses_normalized() -> None:
    assert numeric("db.internal") == numeric("fe80::1%eth0") == ""
    assert numeric("0:0:0:0:0:0:0:1") == "::1"
    assert weights_of([record("a", "db.internal")]) == []


def test_most_common_weight_of_a_zone_has_no_sub_zone() -> None:
    records = [
        record("a", "10.0.0.1", weight=5, zone="north"),
        record("b", "10.0.0.2", weight=1, zone="north"),
        record("c", "10.0.0.3", weight=5, zone="north"),
        record("d", "10.0.0.4", weight=2, zone="south"),
    ]

    received = [
        (each.zone, each.sub_zone, each.weight) for each in at_once(localities_of(records, None))
    ]

    assert received == [("north", "weight-1", 1), ("north", "", 10), ("south", "", 2)]


def test_each_usable_version_has_its_own_locality() -> None:
    records = [
        record("a", "10.0.0.1", version="1"),
        record("b", "10.0.0.2", version="1", health="draining"),
        record("c", "10.0.0.3", version="2-weight-5"),
        record("d", "10.0.0.4", version="3", health="critical"),
    ]

    received = {
        version_in(locality.sub_zone): [each.host[-1] for each in locality.endpoints]
        for locality in at_once(localities_of(records, None))
    }

    assert received == {"1": ["1"], "2-weight-5": ["3"]}


def test_missing_weight_is_1_and_fractions_are_scaled() -> None:
    known = [record("a", "10.0.0.1", weight=2), record("b", "10.0.0.2", weight=4)]
    unknown = record("c", "10.0.0.3")
    halves = [record("a", "10.0.0.1", weight=0.5), record("b", "10.0.0.2", weight=1.5)]

    assert weights_of([*known, unknown]) == [1, 2, 4]
    assert weights_of([unknown]) == [1]
    assert weights_of(halves) == [500, 1500]


weights = st.none() | st.floats(0, 65_535) | st.integers(0, 65_535).map(float)
records_of = st.lists(
    st.builds(
        record,
        st.sampled_from([f"i{n}" for n in range(50)]),
        st.sampled_from(["10.0.0.1", "10.0.0.2", "10.0.0.3", "::1", "0::1", "named"]),
        st.integers(80, 83),
        health=st.sampled_from(HEALTHS),
        suspect=st.booleans(),
        revision=st.integers(1, 99),
        weight=weights,
        zone=st.sampled_from(["", "north", "south"]),
        version=st.sampled_from(["", "1", "2"]),
    ),
    unique_by=lambda r: r.instance.id,
    max_size=30,
)


@given(records_of, st.randoms(use_true_random=False))
def test_localities_are_valid_for_every_client(records: list[Record], rng: random.Random) -> None:
    localities = at_once(localities_of(records, None))

    received = [endpoint for locality in localities for endpoint in locality.endpoints]
    addresses = [(endpoint.host, endpoint.port) for endpoint in received]
    assert len(set(addresses)) == len(addresses)
    keys = [(locality.zone, locality.sub_zone) for locality in localities]
    assert len(set(keys)) == len(keys)
    assert all(locality.weight >= 1 for locality in localities)
    assert all(endpoint.weight >= 1 for endpoint in received)
    assert sum(locality.weight for locality in localities) < 2**32
    usable = {(numeric(r.instance.host), r.instance.port) for r in serving(records, None)}
    healthy = {(e.host, e.port) for e in received}
    assert healthy == {(host, port) for host, port in usable if host}

    shuffled = rng.sample(records, len(records))
    assert at_once(localities_of(shuffled, None)) == localities


def test_weights_of_100000_endpoints_fit_in_32_bits() -> None:
    records = [
        record(f"i{n}", f"10.{n >> 16}.{n >> 8 & 255}.{n & 255}", weight=65_535.0)
        for n in range(100_000)
    ]

    (locality,) = at_once(localities_of(records, None))

    assert locality.weight < 2**32
    assert {endpoint.weight for endpoint in locality.endpoints} == {42_949}
