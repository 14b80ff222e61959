"""Encode Envoy's messages from dictionaries that read like their YAML.

The generated classes are not used, because their only distribution (``xds-protos``) overwrites the
files of ``opentelemetry-proto`` and ``googleapis-common-protos``. The tables list only the fields
that the server sends, and a test compares them with Envoy's definitions.

Values differ from the YAML in three ways. A duration is a number of seconds, ``@type`` has no
``type.googleapis.com/`` prefix, and a ``Struct`` is spelled out like any other message.

See Envoy's v3 API, and protobuf.dev/programming-guides/json.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from waypost._server.interop import protobuf

Message = Mapping[str, Any]
"""The values of a message's fields, by field name."""

TYPE_PREFIX: Final = "type.googleapis.com/"

FIELDS: Final[dict[str, dict[int, str]]] = {
    "Empty": {},  # Stands for any message that is sent without fields.
    "ConfigSource": {3: "Empty ads", 5: "Empty self", 6: "ApiVersion resource_api_version"},
    # Listeners
    "Listener": {1: "string name", 19: "ApiListener api_listener"},
    "ApiListener": {1: "Any api_listener"},
    "HttpConnectionManager": {3: "Rds rds", 5: "repeated HttpFilter http_filters"},
    "Rds": {1: "ConfigSource config_source", 2: "string route_config_name"},
    "HttpFilter": {1: "string name", 4: "Any typed_config"},
    "Router": {},
    # Routes
    "RouteConfiguration": {1: "string name", 2: "repeated VirtualHost virtual_hosts"},
    "VirtualHost": {1: "string name", 2: "repeated string domains", 3: "repeated Route routes"},
    "Route": {1: "RouteMatch match", 2: "RouteAction route", 14: "string name"},
    "RouteMatch": {1: "string prefix", 6: "repeated HeaderMatcher headers"},
    "HeaderMatcher": {1: "string name", 7: "bool present_match", 13: "StringMatcher string_match"},
    "StringMatcher": {1: "string exact", 2: "string prefix", 5: "RegexMatcher safe_regex"},
    "RegexMatcher": {2: "string regex"},
    "RouteAction": {
        1: "string cluster",
        8: "Duration timeout",
        9: "RetryPolicy retry_policy",
        25: "repeated UpgradeConfig upgrade_configs",
    },
    "RetryPolicy": {
        1: "string retry_on",
        2: "UInt32Value num_retries",
        5: "repeated RetryHostPredicate retry_host_predicate",
        6: "int64 host_selection_retry_max_attempts",
    },
    "RetryHostPredicate": {1: "string name", 3: "Any typed_config"},
    "PreviousHostsPredicate": {},
    "UpgradeConfig": {1: "string upgrade_type"},
    # Clusters
    "Cluster": {
        1: "string name",
        2: "DiscoveryType type",
        3: "EdsClusterConfig eds_cluster_config",
        4: "Duration connect_timeout",
        6: "LbPolicy lb_policy",
        10: "CircuitBreakers circuit_breakers",
        19: "OutlierDetection outlier_detection",
        36: "map Any typed_extension_protocol_options",
        42: "ConfigSource lrs_server",
        43: "repeated TransportSocketMatch transport_socket_matches",
    },
    "EdsClusterConfig": {1: "ConfigSource eds_config", 2: "string service_name"},
    "CircuitBreakers": {1: "repeated Thresholds thresholds"},
    "Thresholds": {
        2: "UInt32Value max_connections",
        3: "UInt32Value max_pending_requests",
        4: "UInt32Value max_requests",
        8: "RetryBudget retry_budget",
    },
    "RetryBudget": {1: "Percent budget_percent", 2: "UInt32Value min_retry_concurrency"},
    "Percent": {1: "double value"},
    "OutlierDetection": {
        2: "Duration interval",
        3: "Duration base_ejection_time",
        4: "UInt32Value max_ejection_percent",
        5: "UInt32Value enforcing_consecutive_5xx",
        6: "UInt32Value enforcing_success_rate",
        12: "bool split_external_local_origin_errors",
        13: "UInt32Value consecutive_local_origin_failure",
        15: "UInt32Value enforcing_local_origin_success_rate",
        16: "UInt32Value failure_percentage_threshold",
        17: "UInt32Value enforcing_failure_percentage",
        19: "UInt32Value failure_percentage_minimum_hosts",
        20: "UInt32Value failure_percentage_request_volume",
        21: "Duration max_ejection_time",
        25: "BoolValue always_eject_one_host",
    },
    "HttpProtocolOptions": {
        1: "core.HttpProtocolOptions common_http_protocol_options",
        3: "ExplicitHttpConfig explicit_http_config",
    },
    "core.HttpProtocolOptions": {1: "Duration idle_timeout"},
    "ExplicitHttpConfig": {1: "Empty http_protocol_options", 2: "Empty http2_protocol_options"},
    "TransportSocketMatch": {
        1: "string name",
        2: "Struct match",
        3: "TransportSocket transport_socket",
    },
    "TransportSocket": {1: "string name", 3: "Any typed_config"},
    "UpstreamTlsContext": {2: "string sni"},
    # Endpoints
    "ClusterLoadAssignment": {
        1: "string cluster_name",
        2: "repeated LocalityLbEndpoints endpoints",
    },
    "LocalityLbEndpoints": {
        1: "Locality locality",
        2: "repeated LbEndpoint lb_endpoints",
        3: "UInt32Value load_balancing_weight",
    },
    "Locality": {1: "string region", 2: "string zone", 3: "string sub_zone"},
    "LbEndpoint": {
        1: "Endpoint endpoint",
        2: "HealthStatus health_status",
        3: "Metadata metadata",
        4: "UInt32Value load_balancing_weight",
    },
    "Metadata": {1: "map Struct filter_metadata"},
    "Struct": {1: "map Value fields"},
    "Value": {4: "bool bool_value"},
    "Endpoint": {1: "Address address"},
    "Address": {1: "SocketAddress socket_address"},
    "SocketAddress": {2: "string address", 3: "uint32 port_value"},
    # Load reports
    "LoadStatsResponse": {2: "Duration load_reporting_interval", 4: "bool send_all_clusters"},
}
"""The fields that the server sends, by message and field number.

A name with a dot has a prefix that distinguishes the message from another one with the same name.
"""

ENUMS: Final[dict[str, dict[str, int]]] = {
    "ApiVersion": {"V3": 2},
    "DiscoveryType": {"EDS": 3},
    "LbPolicy": {"ROUND_ROBIN": 0},
    "HealthStatus": {"HEALTHY": 1},
}
"""The enum values that the server sends."""

_Encoder = Callable[[int, Any], bytes]
"""A function that encodes a field, given its number and its value."""


def encode(kind: str, message: Message | bytes) -> bytes:
    """Encode a message of a type in ``FIELDS``.

    Every given field is written, even with a default value, because it may belong to a ``oneof``.
    A message that is given as bytes, at any depth, is already encoded.
    """
    if isinstance(message, bytes):
        return message
    fields, parts = _BY_NAME[kind], list[bytes]()
    for name, value in message.items():
        number, encoder = fields[name]
        parts.append(encoder(number, value))
    return b"".join(parts)


def pack(type_url: str, encoded: bytes) -> bytes:
    """Wrap an encoded message in a ``google.protobuf.Any``."""
    return protobuf.message(1, type_url.encode()) + protobuf.octets(2, encoded)


def _any(number: int, message: Message) -> bytes:
    fields = dict(message)
    name: str = fields.pop("@type")
    encoded = encode(name.rpartition(".")[2], fields)
    return protobuf.message(number, pack(TYPE_PREFIX + name, encoded))


def _duration(number: int, seconds: float) -> bytes:
    whole, nanos = divmod(round(seconds * 10**9), 10**9)
    return protobuf.message(number, protobuf.number(1, whole) + protobuf.number(2, nanos))


def _string(number: int, text: str) -> bytes:
    return protobuf.message(number, text.encode())


def _wrapped(number: int, value: int) -> bytes:
    return protobuf.message(number, protobuf.number(1, value))


_BUILT_IN: Final[dict[str, _Encoder]] = {
    "string": _string,
    "bool": protobuf.chosen,
    "uint32": protobuf.chosen,
    "int64": protobuf.chosen,
    "double": protobuf.double,
    "BoolValue": _wrapped,
    "UInt32Value": _wrapped,
    "Duration": _duration,
    "Any": _any,
}


def _encoder_of(declared_type: str) -> _Encoder:
    """Return the encoder for a type such as "string", "repeated Route" or "map Any"."""
    label, _, kind = declared_type.rpartition(" ")
    if label == "repeated":
        item = _encoder_of(kind)
        return lambda number, values: b"".join([item(number, value) for value in values])
    if label == "map":
        item = _encoder_of(kind)
        return lambda number, entries: b"".join(
            protobuf.message(number, _string(1, key) + item(2, value))
            for key, value in entries.items()
        )
    if kind in ENUMS:
        return lambda number, name: protobuf.chosen(number, ENUMS[kind][name])
    if kind in FIELDS:
        return lambda number, message: protobuf.message(number, encode(kind, message))
    return _BUILT_IN[kind]


def _by_name(fields: dict[int, str]) -> dict[str, tuple[int, _Encoder]]:
    declarations = {number: text.rpartition(" ") for number, text in fields.items()}
    return {name: (number, _encoder_of(kind)) for number, (kind, _, name) in declarations.items()}


_BY_NAME: Final = {kind: _by_name(fields) for kind, fields in FIELDS.items()}
