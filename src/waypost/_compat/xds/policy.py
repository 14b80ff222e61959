"""Build the policy fields of xDS clusters: balancing, ejection, protocols and limits.

To *eject* an instance is to stop calling it for a while because it fails, which xDS calls outlier
detection. ``route_policy`` builds the timeouts and retries, which belong to the routes.

The settings imitate Waypost's Python client, as far as an xDS client can apply them safely. The
settings for Envoy do not depend on the instances, because Envoy drains the connections of a cluster
whenever the cluster changes.

A client rejects a whole response if it cannot accept one field. grpc-go and grpc-java reject some
fields that Envoy needs, so proxyless gRPC clients have their own routes and clusters. No resource
names a file or a secret, which a client might lack.

See gRFC A32 (limits), A42 (ring hash) and A50 (outliers), and Envoy's v3 API.
"""

from typing import Final

from waypost._balance.outliers import EJECTED_NS, EJECTED_NS_MAX
from waypost._compat.xds.names import HTTP1, Variant
from waypost._compat.xds.route_policy import grpc_hash_policy
from waypost._compat.xds.schema import Message, class_of, duration, pack
from waypost._protocol.calls.call_settings import CallSettings, PolicyName

CONNECT_TIMEOUT_S: Final = 5
"""The timeout for connecting to an instance. It matches Envoy's default."""
_IDLE_CONNECTION_S: Final = 4
"""How long Envoy keeps an idle HTTP/1.1 connection.

uvicorn and Node close theirs after 5 s, and a request sent at that moment would fail.
"""
_UNLIMITED: Final = 2**31 - 1
"""Replaces the default limit of 1,024 calls. Every client's integers can hold the value."""
_RETRY_PERCENT: Final = 20
"""The share of the open requests that may be retries. It matches Envoy's default."""
_RETRIES_OPEN_MIN: Final = 16
"""The number of open retries that are always allowed.

A crash fails all requests on an instance at once, which is more than 20% of a small service's.
"""
_CONNECT_FAILURES_TO_EJECT: Final = 2
"""The failed connections in a row that eject an instance, as in the Python client."""
_FAILING_PERCENT: Final = 90
"""The share of failed calls that ejects an instance.

It is high, because clients do not compare the instance with its peers, and gRPC counts statuses
such as ``NOT_FOUND`` as failures.
"""
_MEASURING_PERIOD_S: Final = 3
"""The period over which the share of failed calls is measured."""
_MEASURED_CALLS_MIN: Final = 5
"""The calls that an instance needs in one period, so that one bad request cannot eject it."""
_EJECTED_PERCENT_MAX: Final = 33
"""The share of the instances that may be ejected. A general overload must not halve a service."""
_SERVER_NAME_CHARS_MAX: Final = 255
"""The longest TLS server name that Envoy accepts."""
_RING_SIZE: Final = 4_096
"""The number of entries in a hash ring, which is gRPC's limit.

Without a fixed size, uneven weights could make Envoy build a ring of 8 million entries.
"""

_HTTP_OPTIONS: Final = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
_TLS_CONTEXT: Final = "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext"
_USES_TLS: Final = class_of("google.protobuf.Struct")()
_USES_TLS["tls"] = True

TLS_METADATA: Final[Message] = {"filter_metadata": {"envoy.transport_socket_match": _USES_TLS}}
"""The metadata that makes Envoy connect to an endpoint with TLS."""

_RING_HASH: Final[Message] = {
    "lb_policy": "RING_HASH",
    "ring_hash_lb_config": {
        "minimum_ring_size": {"value": _RING_SIZE},
        "maximum_ring_size": {"value": _RING_SIZE},
    },
}
_LOCALITY_FIRST: Final[Message] = {"common_lb_config": {"locality_weighted_lb_config": {}}}
"""Makes Envoy pick a locality (a group of endpoints) by its weight, and then an endpoint in it.

Each version thus keeps its share, even if the policy ignores or adjusts the weights of endpoints.
"""
_ENVOY_BALANCING: Final[dict[PolicyName | None, Message]] = {
    "affinity": _RING_HASH,
    "least_response_time": {"lb_policy": "LEAST_REQUEST", **_LOCALITY_FIRST},
    "random": {"lb_policy": "RANDOM", **_LOCALITY_FIRST},
}
"""The fields for the policies that differ from weighted round robin."""

_FAILING_OUTLIERS: Final[Message] = {
    "interval": duration(_MEASURING_PERIOD_S),
    "base_ejection_time": duration(EJECTED_NS / 1e9),
    "max_ejection_time": duration(EJECTED_NS_MAX / 1e9),
    "max_ejection_percent": {"value": _EJECTED_PERCENT_MAX},
    "enforcing_failure_percentage": {"value": 100},
    "failure_percentage_threshold": {"value": _FAILING_PERCENT},
    "failure_percentage_request_volume": {"value": _MEASURED_CALLS_MIN},
    "failure_percentage_minimum_hosts": {"value": 2},  # Another instance must be serving calls.
    # Disable the success rate rule. It ejects an instance for any number of errors if its peers
    # have none, which would hide a faulty version from its rollout.
    "enforcing_success_rate": {"value": 0},
}


def grpc_cluster_policy(calls: CallSettings, *, has_peers: bool) -> Message:
    """Return the policy fields of a cluster for proxyless gRPC clients.

    Outlier detection is only included if the service has several instances (``has_peers``), because
    gRPC would fail every call if the only instance were ejected. Omitting it also ends an earlier
    ejection of that instance.
    """
    limits = {"circuit_breakers": {"thresholds": [{"max_requests": {"value": _UNLIMITED}}]}}
    fields: dict[str, object] = dict(limits)
    if grpc_hash_policy(calls):
        fields.update(_RING_HASH)
    if has_peers:
        fields["outlier_detection"] = _FAILING_OUTLIERS
    return fields


def envoy_cluster_policy(calls: CallSettings, variant: Variant, name: str) -> Message:
    """Return the policy fields of one of Envoy's clusters.

    Envoy's default panic threshold stays in place. It ignores all ejections once they cover more
    than half of the instances, as they can after others have left.
    """
    protocol: Message = {"explicit_http_config": {"http2_protocol_options": {}}}
    if variant == HTTP1:
        protocol = {
            "explicit_http_config": {"http_protocol_options": {}},
            "common_http_protocol_options": {"idle_timeout": duration(_IDLE_CONNECTION_S)},
        }

    # The name is sent, but not verified. To verify it, Envoy would need a file of trusted
    # authorities.
    tls = pack(_TLS_CONTEXT, {"sni": calls.server_name or name[:_SERVER_NAME_CHARS_MAX]})

    limits = {
        "max_connections": {"value": _UNLIMITED},
        "max_pending_requests": {"value": _UNLIMITED},
        "max_requests": {"value": _UNLIMITED},
        "retry_budget": {
            "budget_percent": {"value": _RETRY_PERCENT},
            "min_retry_concurrency": {"value": _RETRIES_OPEN_MIN},
        },
    }

    return {
        **_ENVOY_BALANCING.get(calls.policy, {}),
        "connect_timeout": duration(CONNECT_TIMEOUT_S),
        "typed_extension_protocol_options": {_HTTP_OPTIONS: pack(_HTTP_OPTIONS, protocol)},
        "transport_socket_matches": [
            {
                "name": "tls",
                "match": _USES_TLS,
                "transport_socket": {"name": "tls", "typed_config": tls},
            }
        ],
        "circuit_breakers": {"thresholds": [limits]},
        "outlier_detection": {
            **_FAILING_OUTLIERS,
            "always_eject_one_host": {"value": True},
            "split_external_local_origin_errors": True,
            "consecutive_local_origin_failure": {"value": _CONNECT_FAILURES_TO_EJECT},
            "enforcing_local_origin_success_rate": {"value": 0},
            # Disable this rule, or five requests for a broken path would eject a healthy instance.
            "enforcing_consecutive_5xx": {"value": 0},
        },
    }
