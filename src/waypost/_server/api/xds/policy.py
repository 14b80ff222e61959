"""The timeouts, retries, ejections, protocols and limits that xDS clients apply to their calls.

The policy follows the Python client as far as a client can apply it safely. It is the same for all
services, because Envoy drains the connections of a cluster whenever the cluster changes.

A client rejects a whole response because of one field. grpc-go and grpc-java reject some fields
that Envoy needs, so proxyless gRPC clients have their own routes and clusters. No resource names a
file or a secret, which a client might lack.

See gRFC A32 (limits), A44 (retries) and A50 (outliers), and Envoy's v3 API.
"""

from typing import Final

from waypost._balance.outliers import EJECTED_NS, EJECTED_NS_MAX
from waypost._protocol.http_methods import IDEMPOTENT_METHODS
from waypost._server.api.xds.names import GRPC, HTTP1, HTTP2, Variant
from waypost._server.api.xds.schema import Message, class_of, duration, pack

CONNECT_TIMEOUT_S: Final = 5
"""The timeout for connecting to an instance. It matches Envoy's default."""
_IDLE_CONNECTION_S: Final = 4
"""How long Envoy keeps an idle HTTP/1.1 connection.

uvicorn and Node close theirs after 5 s, and a request that crosses the closing would fail.
"""
_UNLIMITED: Final = 2**31 - 1
"""Replaces the default limit of 1,024 calls. Every client's integers can hold the value."""
_RETRIES: Final = 2
"""The maximum number of retries per request, as in the Python client."""
_PICKS_PER_RETRY: Final = 20
"""How often a retry picks again to find another instance, which may have only a small share."""
_RETRY_PERCENT: Final = 20
"""The share of the open requests that may be retries. It matches Envoy's default."""
_RETRIES_OPEN_MIN: Final = 16
"""The number of open retries that are always allowed.

A crash fails all requests on an instance at once, which is more than 20% of a small service's.
"""
_UNREACHED: Final = 2
"""The failed connections in a row that eject an instance, as in the Python client."""
_FAILING_PERCENT: Final = 90
"""The share of failed calls that ejects an instance.

It is high, because clients do not compare the instance with its peers, and gRPC counts statuses
such as ``NOT_FOUND`` as failures.
"""
_JUDGED_S: Final = 3
"""The period over which the share of failed calls is measured."""
_JUDGED_CALLS_MIN: Final = 5
"""The calls that an instance needs in one period, so that one bad request cannot eject it."""
_EJECTED_PERCENT_MAX: Final = 33
"""The share of the instances that may be ejected. A general overload must not halve a service."""
_SERVER_NAME_CHARS_MAX: Final = 255
"""The longest TLS server name that Envoy accepts."""

_HTTP_OPTIONS: Final = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
_TLS_CONTEXT: Final = "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext"
_OTHER_HOST: Final = "envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate"
_USES_TLS: Final = class_of("google.protobuf.Struct")()
_USES_TLS["tls"] = True

TLS_METADATA: Final[Message] = {"filter_metadata": {"envoy.transport_socket_match": _USES_TLS}}
"""The metadata that makes Envoy connect to an endpoint with TLS."""


def _forwarding(retry_on: str) -> Message:
    return {
        # The default of 15 s includes the body. Callers have their own timeouts.
        "timeout": duration(0),
        "upgrade_configs": [{"upgrade_type": "websocket"}],
        "retry_policy": {
            "retry_on": retry_on,
            "num_retries": {"value": _RETRIES},
            "retry_host_predicate": [{"name": "other", "typed_config": pack(_OTHER_HOST, {})}],
            "host_selection_retry_max_attempts": _PICKS_PER_RETRY,
        },
    }


_SENT_ONCE: Final = _forwarding("connect-failure,refused-stream,reset-before-request")
# No status is retried. Envoy's budget limits only concurrent retries, so each proxy with few open
# requests would triple its load on a service that responds with 503.
_REPEATABLE: Final = _forwarding("connect-failure,refused-stream,reset")
_IS_GRPC: Final = {"name": "content-type", "string_match": {"prefix": "application/grpc"}}
_IS_IDEMPOTENT: Final = {
    "name": ":method",
    "string_match": {"safe_regex": {"regex": "|".join(sorted(IDEMPOTENT_METHODS))}},
}
_HAS_KEY: Final = {"name": "idempotency-key", "present_match": True}

Routes = tuple[tuple[list[Message], Variant, Message], ...]
"""The headers to match, the variant of the cluster and the action of each route, in order."""

ENVOY_ROUTES: Final[Routes] = (
    ([_IS_GRPC], HTTP2, _SENT_ONCE),
    ([_IS_IDEMPOTENT], HTTP1, _REPEATABLE),
    ([_HAS_KEY], HTTP1, _REPEATABLE),
    ([], HTTP1, _SENT_ONCE),
)
"""Envoy's routes. The request decides the protocol, because few instances declare theirs."""

# gRPC already repeats a call that no server has seen. A retry policy would repeat other calls too,
# although their methods may not be idempotent, and xDS cannot give gRPC a budget.
GRPC_ROUTES: Final[Routes] = (([], GRPC, {}),)

_FAILING_OUTLIERS: Final[Message] = {
    "interval": duration(_JUDGED_S),
    "base_ejection_time": duration(EJECTED_NS / 1e9),
    "max_ejection_time": duration(EJECTED_NS_MAX / 1e9),
    "max_ejection_percent": {"value": _EJECTED_PERCENT_MAX},
    "enforcing_failure_percentage": {"value": 100},
    "failure_percentage_threshold": {"value": _FAILING_PERCENT},
    "failure_percentage_request_volume": {"value": _JUDGED_CALLS_MIN},
    "failure_percentage_minimum_hosts": {"value": 2},  # Another instance must be serving calls.
    # This rule ejects an instance for any number of errors if its peers have none, which would
    # hide a faulty version from its rollout.
    "enforcing_success_rate": {"value": 0},
}


def grpc_cluster_policy(*, has_peers: bool) -> Message:
    """Return the policy fields of a cluster for proxyless gRPC clients.

    gRPC would fail every call if the only instance were ejected. Omitting the outlier detection
    also ends an earlier ejection of that instance.
    """
    limits = {"circuit_breakers": {"thresholds": [{"max_requests": {"value": _UNLIMITED}}]}}
    return {**limits, "outlier_detection": _FAILING_OUTLIERS} if has_peers else limits


def envoy_cluster_policy(variant: Variant, server_name: str) -> Message:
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
    tls = pack(_TLS_CONTEXT, {"sni": server_name[:_SERVER_NAME_CHARS_MAX]})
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
            "consecutive_local_origin_failure": {"value": _UNREACHED},
            "enforcing_local_origin_success_rate": {"value": 0},
            # Five requests for a broken path would be enough.
            "enforcing_consecutive_5xx": {"value": 0},
        },
    }
