"""Tests for converting service names and hosts between Nacos and Waypost."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._compat.nacos.instances import Host, host_of, instance_of
from waypost._compat.nacos.names import name_of, read_name
from waypost.errors import Invalid
from waypost.model import Instance, Record, dotted_name

PARTS = st.text("aB1-_.:/订", min_size=1, max_size=64)
NAMES = st.builds(read_name, st.none() | PARTS, st.none() | PARTS, PARTS)
HOST = Host("::1", 80)


@pytest.mark.slow
@given(NAMES)
def test_name_round_trips_through_a_valid_dns_name(name):
    for service in filter(None, (name.plain, name.hashed)):
        instance = instance_of(name, HOST, service)
        assert instance.service == service
        assert re.fullmatch(r"([a-z0-9_-]{1,63}\.)+", dotted_name(service) + ".")
        assert name_of(instance) == name
        assert name.includes(instance)


@given(PARTS)
def test_service_of_another_api_matches_its_listed_name(written):
    instance = Instance(read_name("", "", written).services[0], "one", "::1", 80)
    assert name_of(instance).includes(instance)


def test_hashed_name_is_stable():
    """Users put hashed names into grants and configuration files."""
    assert read_name("", "", "providers:Hello::").hashed == "providers-hello-d2bcfb9e"


@pytest.mark.parametrize(
    "metadata", [{"k": "v" * 1023}, {"k" * 1023: "v"}, {str(n): "v" for n in range(280)}]
)
def test_metadata_within_the_nacos_limits_is_retained(metadata):
    name = read_name("", "", "orders")
    instance = instance_of(name, Host("::1", 80, metadata=metadata), name.plain)
    assert instance.meta.items() >= metadata.items()
    assert host_of(name, Record(instance, "passing", 0, "", False, "", 1)).metadata == metadata


def test_oversized_metadata_is_rejected():
    with pytest.raises(Invalid, match="the limit is 32768"):
        instance_of(read_name("", "", "a"), Host("::1", 80, metadata={"k": "v" * 40_000}), "a")


def test_reserved_metadata_keys_are_dropped():
    host = Host("::1", 80, metadata={"consul": "{}", "waypost-site": "b"})
    assert instance_of(read_name("", "", "a"), host, "a").meta == {"nacos.service": "a"}
