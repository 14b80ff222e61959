"""Decode xDS requests and encode xDS responses.

Responses are assembled from pre-encoded resources, so a resource is encoded only once however many
streams receive it.

The field numbers come from Envoy's v3 API, and a test compares them with its definitions.
"""

from collections.abc import Iterator
from importlib import import_module
from typing import Any, Final

from waypost._protocol.xds_nodes import NAMESPACE_PREFIX
from waypost._server.api.xds.delta import DeltaRequest
from waypost._server.api.xds.resources import Resource
from waypost._server.api.xds.sotw import SotwRequest
from waypost._server.api.xds.stream import Response, validate_count
from waypost._server.interop import protobuf
from waypost.errors import Invalid, shortened
from waypost.model import validate_namespace
from waypost.model._limits import TEXT_CHARS_MAX

FIELDS: Final = {
    "Node": {1: "string id", 2: "string cluster", 6: "string user_agent_name"},
    "Status": {2: "string message"},
    "Entry": {1: "string key", 2: "string value"},
    "DiscoveryRequest": {
        1: "string version_info",
        2: "Node node",
        3: "repeated string resource_names",
        4: "string type_url",
        5: "string response_nonce",
        6: "Status error_detail",
    },
    "DeltaDiscoveryRequest": {
        1: "Node node",
        2: "string type_url",
        3: "repeated string resource_names_subscribe",
        4: "repeated string resource_names_unsubscribe",
        5: "repeated Entry initial_resource_versions",
        6: "string response_nonce",
        7: "Status error_detail",
    },
    # Load reports
    "Duration": {1: "int64 seconds", 2: "int32 nanos"},
    "LoadStatsRequest": {1: "Node node", 2: "repeated ClusterStats cluster_stats"},
    "ClusterStats": {
        1: "string cluster_name",
        2: "repeated UpstreamLocalityStats upstream_locality_stats",
        3: "uint64 total_dropped_requests",
        4: "Duration load_report_interval",
    },
    "UpstreamLocalityStats": {
        1: "Locality locality",
        2: "uint64 total_successful_requests",
        4: "uint64 total_error_requests",
    },
    "Locality": {1: "string region", 3: "string sub_zone"},
    # Access logs
    "StreamAccessLogsMessage": {1: "Identifier identifier", 2: "HTTPAccessLogEntries http_logs"},
    "Identifier": {1: "Node node"},
    "HTTPAccessLogEntries": {1: "repeated HTTPAccessLogEntry log_entry"},
    "HTTPAccessLogEntry": {
        1: "AccessLogCommon common_properties",
        4: "HTTPResponseProperties response",
    },
    "AccessLogCommon": {
        5: "bytes start_time",
        9: "Duration time_to_first_upstream_rx_byte",
        10: "Duration time_to_last_upstream_rx_byte",
        13: "bytes upstream_remote_address",
        15: "string upstream_cluster",
        16: "ResponseFlags response_flags",
        19: "string route_name",
        23: "Duration duration",
        33: "int32 access_log_type",
    },
    "Address": {1: "SocketAddress socket_address"},
    "SocketAddress": {2: "string address", 3: "uint32 port_value"},
    "ResponseFlags": {
        2: "bool no_healthy_upstream",
        3: "bool upstream_request_timeout",
        4: "bool local_reset",
        5: "bool upstream_remote_reset",
        6: "bool upstream_connection_failure",
        7: "bool upstream_connection_termination",
        8: "bool upstream_overflow",
        15: "bool downstream_connection_termination",
        17: "bool stream_idle_timeout",
        19: "bool downstream_protocol_error",
        20: "bool upstream_max_stream_duration_reached",
        23: "bool duration_timeout",
        24: "bool upstream_protocol_error",
        25: "bool no_cluster_found",
        28: "bool downstream_remote_reset",
    },
    "HTTPResponseProperties": {
        1: "UInt32Value response_code",
        3: "uint64 response_body_bytes",
        4: "repeated Header response_headers",
        5: "repeated Header response_trailers",
        6: "bytes response_code_details",
    },
    "UInt32Value": {1: "uint32 value"},
    "Header": {1: "bytes key", 2: "bytes value"},
}
"""The request fields that the server reads, by message and field number.

The parser skips all other fields. With Envoy's complete definitions, it would spend up to 200 ms on
the metadata of a node. A field is declared as bytes if it only serves as a key, or if a provider
could make the whole message invalid with malformed UTF-8.
"""
_DecodeError: Final[Any] = import_module("google.protobuf.message").DecodeError


def _message_classes() -> dict[str, Any]:
    """Build the protobuf classes for ``FIELDS``."""
    descriptors: Any = import_module("google.protobuf.descriptor_pb2")
    file = descriptors.FileDescriptorProto(name="requests.proto", syntax="proto3")
    for message_name, fields in FIELDS.items():
        message = file.message_type.add(name=message_name)
        for number, declaration in fields.items():
            *repeated, kind, name = declaration.split()
            label = "LABEL_REPEATED" if repeated else "LABEL_OPTIONAL"
            field = message.field.add(name=name, number=number, label=label)
            if kind in FIELDS:
                field.type, field.type_name = field.TYPE_MESSAGE, f".{kind}"
            else:
                field.type = getattr(field, f"TYPE_{kind.upper()}")
    classes: dict[str, Any] = import_module("google.protobuf.message_factory").GetMessages([file])
    return classes


_CLASSES: Final = _message_classes()


def decode_sotw(data: bytes) -> tuple[SotwRequest, str]:
    """Decode a discovery request, and return the request and the client's name.

    The name may be empty, because clients only have to send their name in the first request of a
    stream.
    """
    message = parse("DiscoveryRequest", data)
    validate_count(len(message.resource_names))
    request = SotwRequest(
        kind=message.type_url,
        names=tuple(message.resource_names),
        nonce=message.response_nonce,
        version=message.version_info,
        error=_error(message),
        namespace=namespace_in(message),
    )
    return request, client_of(message)


def decode_delta(data: bytes) -> tuple[DeltaRequest, str]:
    """Decode a discovery request, and return the request and the client's name.

    The name may be empty, because clients only have to send their name in the first request of a
    stream.
    """
    message = parse("DeltaDiscoveryRequest", data)
    subscribe, unsubscribe = message.resource_names_subscribe, message.resource_names_unsubscribe
    validate_count(max(len(subscribe) + len(unsubscribe), len(message.initial_resource_versions)))
    request = DeltaRequest(
        kind=message.type_url,
        subscribe=tuple(subscribe),
        unsubscribe=tuple(unsubscribe),
        initial={each.key: each.value for each in message.initial_resource_versions},
        nonce=message.response_nonce,
        error=_error(message),
        namespace=namespace_in(message),
    )
    return request, client_of(message)


def encode_sotw(response: Response, version: str) -> Iterator[bytes]:
    """Yield the parts of a discovery response."""
    yield protobuf.message(1, version.encode())
    yield from _resources(response.resources)
    yield protobuf.message(4, response.kind.encode())
    yield protobuf.message(5, response.nonce.encode())


def encode_delta(response: Response, version: str) -> Iterator[bytes]:
    """Yield the parts of a delta discovery response."""
    yield protobuf.message(1, version.encode())
    yield from _versioned(response.resources)
    yield protobuf.message(4, response.kind.encode())
    yield protobuf.message(5, response.nonce.encode())
    for name in response.removed:
        yield protobuf.message(6, name.encode())


def parse(kind: str, data: bytes) -> Any:
    """Parse a message of a type in ``FIELDS``, or raise ``Invalid``."""
    try:
        return _CLASSES[kind].FromString(data)
    except _DecodeError:
        raise Invalid(f"The request ({len(data)} bytes) is not a valid {kind}.") from None


def _error(message: Any) -> str | None:
    return shortened(message.error_detail.message) if message.HasField("error_detail") else None


def client_of(message: Any) -> str:
    """Return the name in a message's ``node`` field."""
    node = message.node
    return shortened(" ".join(filter(None, (node.id, node.user_agent_name))), TEXT_CHARS_MAX)


def namespace_in(message: Any) -> str:
    """Return the namespace that a message's ``node`` field selects, or "" if it selects none."""
    cluster: str = message.node.cluster
    has_namespace = cluster.startswith(NAMESPACE_PREFIX)
    return validate_namespace(cluster.removeprefix(NAMESPACE_PREFIX)) if has_namespace else ""


def _resources(resources: list[Resource]) -> Iterator[bytes]:
    for resource in resources:
        yield protobuf.prefix(2, len(resource.body))
        yield resource.body


def _versioned(resources: list[Resource]) -> Iterator[bytes]:
    for resource in resources:
        before = protobuf.message(1, resource.version.encode()) + protobuf.prefix(
            2, len(resource.body)
        )
        after = protobuf.message(3, resource.name.encode())
        yield protobuf.prefix(2, len(before) + len(resource.body) + len(after))
        yield before
        yield resource.body
        yield after
