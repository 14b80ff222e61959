"""Tests for the descriptors of Envoy's API, and for the classes that are built from them."""

import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from envoy.config.cluster.v3 import cluster_pb2

from docgen.xds_descriptors import OUTPUT, descriptor_set
from tests.support.waiting import TIMEOUT_S
from waypost._compat.xds.messages import DELTA_REQUEST, SOTW_REQUEST
from waypost._compat.xds.resources import CDS, IN_ORDER, encode_resource
from waypost._compat.xds.schema import class_of, duration, encode

pytestmark = pytest.mark.slow

VERSIONS = """
import gc, sys, weakref
from waypost._compat.xds.resources import IN_ORDER, encode_resource
from waypost._compat.xds.schema import class_of
nested = weakref.ref(type(class_of("envoy.config.cluster.v3.Cluster")().eds_cluster_config))
gc.collect()
assert nested(), "A class was collected, which would crash an old protobuf."
assert "envoy" not in sys.modules
import envoy.config.core.v3.address_pb2
for kind in IN_ORDER:
    for name in ("a", "a:grpc"):
        print(encode_resource(kind, name, "a").version)
"""


def test_descriptors_are_current() -> None:
    is_current = OUTPUT.read_bytes() == descriptor_set()

    assert is_current, "The descriptors are stale. Run 'python -m docgen.xds_descriptors'."


def lists_in(message: Any) -> Iterator[str]:
    assert not message.GetOptions().map_entry, message.full_name
    for field in message.fields:
        if field.is_repeated:
            yield field.name
        if field.message_type:
            yield from lists_in(field.message_type)


@pytest.mark.parametrize(
    ("kind", "lists"),
    [
        (SOTW_REQUEST, "resource_names"),
        (
            DELTA_REQUEST,
            "resource_names_subscribe resource_names_unsubscribe initial_resource_versions",
        ),
        ("envoy.service.load_stats.v3.LoadStatsRequest", "cluster_stats upstream_locality_stats"),
        (
            "envoy.service.accesslog.v3.StreamAccessLogsMessage",
            "log_entry response_headers response_trailers",
        ),
        ("envoy.config.core.v3.Address", ""),
    ],
)
def test_client_can_fill_no_map_and_no_unused_list(kind: str, lists: str) -> None:
    assert list(lists_in(class_of(kind).DESCRIPTOR)) == lists.split()


def test_duration_keeps_its_fraction() -> None:
    cluster = cluster_pb2.Cluster.FromString(encode(CDS, {"connect_timeout": duration(1.025)}))

    assert cluster.connect_timeout.ToMilliseconds() == 1_025


@pytest.mark.parametrize("runtime", ["upb", "python"])
def test_runtimes_agree_and_leave_the_default_pool_alone(runtime: str) -> None:
    environment = os.environ | {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": runtime}

    printed = subprocess.check_output(
        [sys.executable, "-c", VERSIONS], env=environment, text=True, timeout=TIMEOUT_S
    )

    assert printed.split() == [
        encode_resource(kind, name, "a").version for kind in IN_ORDER for name in ("a", "a:grpc")
    ]
