"""Compare the server's field tables with Envoy's definitions."""

import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from typing import Any

from envoy.config.cluster.v3 import cluster_pb2
from envoy.config.core.v3 import address_pb2
from envoy.service.accesslog.v3 import als_pb2
from envoy.service.discovery.v3 import discovery_pb2
from envoy.service.load_stats.v3 import lrs_pb2

from tests.support.waiting import TIMEOUT_S
from waypost._server.api.xds import messages
from waypost._server.api.xds.schema import ENUMS, FIELDS, encode

ROOTS = {
    "Listener": "config.listener.v3.listener",
    "RouteConfiguration": "config.route.v3.route",
    "Cluster": "config.cluster.v3.cluster",
    "ClusterLoadAssignment": "config.endpoint.v3.endpoint",
    "HttpConnectionManager": (
        "extensions.filters.network.http_connection_manager.v3.http_connection_manager"
    ),
    "LoadStatsResponse": "service.load_stats.v3.lrs",
    "PreviousHostsPredicate": "extensions.retry.host.previous_hosts.v3.previous_hosts",
    "UpstreamTlsContext": "extensions.transport_sockets.tls.v3.tls",
    "Router": "extensions.filters.http.router.v3.router",
    "HttpProtocolOptions": "extensions.upstreams.http.v3.http_protocol_options",
}
"""The modules of the messages that are sent on their own or inside an ``Any``."""


def declaration_of(field: Any) -> str:
    """Return a field of a generated class in the notation of ``FIELDS``."""
    label = "repeated " if field.is_repeated else ""
    name = field.name
    if field.message_type and field.message_type.GetOptions().map_entry:
        label, field = "map ", field.message_type.fields_by_name["value"]
    scalars = {
        field.TYPE_STRING: "string",
        field.TYPE_BOOL: "bool",
        field.TYPE_UINT32: "uint32",
        field.TYPE_INT64: "int64",
        field.TYPE_DOUBLE: "double",
    }
    named = field.message_type or field.enum_type
    return f"{label}{named.name if named else scalars[field.type]} {name}"


def compare(table: str, descriptor: Any) -> Iterator[str]:
    """Compare a message and the types that it uses with the tables, and yield their names."""
    yield table
    for number, declaration in FIELDS[table].items():
        field = descriptor.fields_by_number[number]
        kind = declaration.split()[-2]
        real_kind = field.message_type.name if kind == "Empty" else kind.rpartition(".")[2]
        assert declaration.replace(f"{kind} ", f"{real_kind} ") == declaration_of(field)
        if field.enum_type:
            values = field.enum_type.values_by_name
            assert ENUMS[kind] == {name: values[name].number for name in ENUMS[kind]}
            yield kind
        elif kind in FIELDS and kind != "Empty":
            if declaration.startswith("map "):
                field = field.message_type.fields_by_name["value"]
            yield from compare(kind, field.message_type)


def test_tables_match_envoys_definitions() -> None:
    compared = {"Empty"}
    for name, module in ROOTS.items():
        generated = getattr(import_module(f"envoy.{module}_pb2"), name)
        compared.update(compare(name, generated.DESCRIPTOR))

    assert compared == {*FIELDS, *ENUMS}


def test_request_tables_match_envoys_definitions() -> None:
    pending = [
        discovery_pb2.DiscoveryRequest.DESCRIPTOR,
        discovery_pb2.DeltaDiscoveryRequest.DESCRIPTOR,
        lrs_pb2.LoadStatsRequest.DESCRIPTOR,
        als_pb2.StreamAccessLogsMessage.DESCRIPTOR,
        address_pb2.Address.DESCRIPTOR,
    ]
    tables, compared = [(each.name, each) for each in pending], set[str]()
    for name, descriptor in tables:
        compared.add(name)
        for number, declaration in messages.FIELDS[name].items():
            *repeated, kind, field_name = declaration.split()
            field = descriptor.fields_by_number[number]
            assert (field.name, field.is_repeated) == (field_name, bool(repeated))
            if kind in messages.FIELDS:
                tables.append((kind, field.message_type))
            else:
                same_encoding = {"bytes": ("STRING", "MESSAGE"), "int32": ("INT32", "ENUM")}
                types = same_encoding.get(kind, (kind.upper(),))
                assert field.type in [getattr(field, f"TYPE_{each}") for each in types]

    assert compared == set(messages.FIELDS)


def test_fractions_survive_encoding() -> None:
    fields = {
        "connect_timeout": 1.025,
        "circuit_breakers": {"thresholds": [{"retry_budget": {"budget_percent": {"value": 12.5}}}]},
    }

    cluster = cluster_pb2.Cluster.FromString(encode("Cluster", fields))

    assert cluster.connect_timeout.ToMilliseconds() == 1_025
    assert cluster.circuit_breakers.thresholds[0].retry_budget.budget_percent.value == 12.5


def test_server_needs_no_generated_classes() -> None:
    code = "import sys; sys.modules['envoy'] = None; import waypost._server.api.xds.server"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=TIMEOUT_S)
