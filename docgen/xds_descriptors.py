"""Extract the descriptors for the xDS API from the ``xds-protos`` in ``requirements/dev.txt``.

    .venv/bin/python -m docgen.xds_descriptors

The result has the messages of ``MODULES`` and the types that they use, without options. It lacks
protobuf's well-known types, which come with the runtime.
"""

from collections.abc import Iterator
from graphlib import TopologicalSorter
from importlib import import_module
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto, FileDescriptorSet

OUTPUT = Path(__file__).parents[1] / "src/waypost/_compat/xds/vendor/envoy.binpb"
MODULES = (
    "config.cluster.v3.cluster",
    "config.endpoint.v3.endpoint",
    "config.endpoint.v3.endpoint_components",
    "config.listener.v3.listener",
    "config.route.v3.route",
    "extensions.filters.http.router.v3.router",
    "extensions.filters.network.http_connection_manager.v3.http_connection_manager",
    "extensions.retry.host.previous_hosts.v3.previous_hosts",
    "extensions.transport_sockets.tls.v3.tls",
    "extensions.upstreams.http.v3.http_protocol_options",
    "service.accesslog.v3.als",
    "service.discovery.v3.discovery",
    "service.load_stats.v3.lrs",
)
"""The modules with the messages that are sent on their own or inside an ``Any``."""
SOURCES = ("envoy/", "google/rpc/")
"""The files that ``vendor/NOTICE`` covers. A field with a type of another project is omitted."""
WELL_KNOWN = "google/protobuf/"
READ_FIELDS = {
    "Node": "id cluster user_agent_name",
    "Status": "message",
    "DiscoveryRequest": "version_info node resource_names type_url response_nonce error_detail",
    "DeltaDiscoveryRequest": (
        "node type_url resource_names_subscribe resource_names_unsubscribe "
        "initial_resource_versions response_nonce error_detail"
    ),
    "ClusterStats": (
        "cluster_name upstream_locality_stats total_dropped_requests load_report_interval"
    ),
    "UpstreamLocalityStats": "locality total_successful_requests total_error_requests",
    "StreamAccessLogsMessage": "identifier http_logs",
    "HTTPAccessLogEntry": "common_properties response",
    "AccessLogCommon": (
        "start_time time_to_first_upstream_rx_byte time_to_last_upstream_rx_byte duration "
        "upstream_remote_address upstream_cluster response_flags route_name access_log_type"
    ),
    "HTTPResponseProperties": (
        "response_code response_body_bytes response_headers response_trailers response_code_details"
    ),
}
"""The only fields that remain in the messages of clients, whose maps also become lists.

The parser skips the other fields. It could otherwise spend 200 ms on the metadata of a node, or on
hashing the keys of a map before the server can count them.
"""
BYTES_FIELDS = {
    # The server encodes these once for all streams.
    "ClusterLoadAssignment.endpoints",
    "DiscoveryResponse.resources",
    "Resource.resource",
    # These serve as dictionary keys.
    "AccessLogCommon.start_time",
    "AccessLogCommon.upstream_remote_address",
    # With malformed UTF-8 in these, a provider could make Envoy's whole log message invalid.
    "HTTPResponseProperties.response_code_details",
    "ResponseHeadersEntry.key",
    "ResponseHeadersEntry.value",
    "ResponseTrailersEntry.key",
    "ResponseTrailersEntry.value",
}
"""The messages and strings that are declared as bytes, which have the same encoding."""


def descriptor_set() -> bytes:
    """Return a serialized ``FileDescriptorSet``, in which each file follows its dependencies."""
    modules = [import_module(f"envoy.{name}_pb2").DESCRIPTOR for name in MODULES]
    types = [each for file in modules for _, each in sorted(file.message_types_by_name.items())]
    files: dict[str, Any] = {}
    for kind in types:  # The loop appends the types that it finds.
        name = kind.file.name
        empty = FileDescriptorProto(name=name, package=kind.file.package, syntax="proto3")
        file = files.setdefault(name, empty)
        if kind.name in kind.file.enum_types_by_name:
            _copy_enum(kind, file.enum_type.add())
            continue
        for used in map(_outermost, _copy_message(kind, file.message_type.add())):
            if used.file.name not in (name, *file.dependency):
                file.dependency.append(used.file.name)
            if used not in types and used.file.name.startswith(SOURCES):
                types.append(used)
    order = TopologicalSorter({name: file.dependency for name, file in files.items()})
    ordered = [files[name] for name in order.static_order() if name in files]
    return FileDescriptorSet(file=ordered).SerializeToString(deterministic=True)


def _copy_message(message: Any, copy: Any) -> Iterator[Any]:
    """Fill in a ``DescriptorProto``, and yield the types that it refers to."""
    message.CopyToProto(original := DescriptorProto())
    copy.name = message.name
    if original.options.map_entry and message.containing_type.name not in READ_FIELDS:
        copy.options.map_entry = True
    oneofs: dict[str, int] = {}
    for field, declared in zip(message.fields, original.field, strict=True):
        if not _is_included(field):
            continue
        declared.ClearField("options")
        if f"{message.name}.{field.name}" in BYTES_FIELDS:
            declared.type = declared.TYPE_BYTES
            declared.ClearField("type_name")
        elif used := field.message_type or field.enum_type:
            yield used
        if field.containing_oneof:
            declared.oneof_index = oneofs.setdefault(field.containing_oneof.name, len(oneofs))
        copy.field.append(declared)
    for name in oneofs:
        copy.oneof_decl.add(name=name)
    for enum in message.enum_types:
        _copy_enum(enum, copy.enum_type.add())
    for nested in message.nested_types:
        is_used = any(each.type_name == f".{nested.full_name}" for each in copy.field)
        if is_used or message.name not in READ_FIELDS:
            yield from _copy_message(nested, copy.nested_type.add())


def _is_included(field: Any) -> bool:
    if names := READ_FIELDS.get(field.containing_type.name):
        return field.name in names.split()
    kind = field.message_type or field.enum_type
    return kind is None or kind.file.name.startswith((*SOURCES, WELL_KNOWN))


def _copy_enum(enum: Any, copy: Any) -> None:
    copy.name = enum.name
    for value in enum.values:
        copy.value.add(name=value.name, number=value.number)


def _outermost(kind: Any) -> Any:
    return _outermost(kind.containing_type) if kind.containing_type else kind


if __name__ == "__main__":
    OUTPUT.write_bytes(descriptor_set())
