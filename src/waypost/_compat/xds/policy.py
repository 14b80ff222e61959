"""Convert a service's call settings to the policy fields of its xDS clusters and routes.

A cluster has the balancing, the ejection (which xDS calls outlier detection), the protocols and the
limits. A route has the timeouts, retries and hash keys.

The settings imitate Waypost's Python client, as far as an xDS client can apply them safely. The
settings for Envoy do not depend on the instances, because Envoy drains the connections of a cluster
whenever the cluster changes.

A client rejects a whole response if it cannot accept one field. grpc-go and grpc-java reject some
fields that Envoy needs, so proxyless gRPC clients have their own routes and clusters. No resource
names a file or a secret, which a client might lack.

If xDS cannot express a setting exactly, a route errs toward fewer retries.

See gRFC A31 (timeouts), A32 (limits), A42 (ring hash and hash keys), A44 (retries) and A50
(outliers), and Envoy's v3 API with its ``route_components.proto``.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from waypost._base.protocol.calls.call_settings import (
    CALLER_KEY,
    DEFAULT_MAX_ATTEMPTS,
    IDEMPOTENT_METHODS,
    CallSettings,
    PolicyName,
)
from waypost._client.balance.outliers import EJECTED_NS, EJECTED_NS_MAX
from waypost._compat.xds.names import GRPC, HTTP1, HTTP2, Variant
from waypost._compat.xds.schema import Message, class_of, duration, pack

# How often a retry picks again to find another instance, which may have only a small share.
_PICKS_PER_RETRY: Final = 20

# The longest path that may become a regular expression, which Envoy limits to 100 instructions.
_REGEX_GLOB_CHARS_MAX: Final = 80

_OTHER_HOST: Final = "envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate"
_IS_GRPC: Final = {"name": "content-type", "string_match": {"prefix": "application/grpc"}}
_IS_IDEMPOTENT: Final = {
    "name": ":method",
    "string_match": {"safe_regex": {"regex": "|".join(sorted(IDEMPOTENT_METHODS))}},
}
_HAS_IDEMPOTENCY_KEY: Final = {"name": "idempotency-key", "present_match": True}
_ANY_PATH: Final[Message] = {"prefix": ""}

# The timeout for connecting to an instance. It matches Envoy's default.
CONNECT_TIMEOUT_S: Final = 5

# How long Envoy keeps an idle HTTP/1.1 connection. uvicorn and Node close theirs after 5 s, and a
# request sent at that moment would fail.
_IDLE_CONNECTION_S: Final = 4

# The limit that replaces the default of 1,024 calls. Every client's integers can hold the value.
_UNLIMITED: Final = 2**31 - 1

# The share of the open requests that may be retries. It matches Envoy's default.
_RETRY_PERCENT: Final = 20

# The number of open retries that are always allowed. A crash fails all requests on an instance at
# once, which is more than 20% of a small service's.
_RETRIES_OPEN_MIN: Final = 16

# The number of failed connections in a row that eject an instance, as in the Python client.
_CONNECT_FAILURES_TO_EJECT: Final = 2

# The share of failed calls that ejects an instance. It is high, because clients do not compare the
# instance with its peers, and gRPC counts statuses such as `NOT_FOUND` as failures.
_FAILING_PERCENT: Final = 90

_MEASURING_PERIOD_S: Final = 3  # The period over which the share of failed calls is measured.

# The calls that an instance needs in one period, so that one bad request cannot eject it.
_MEASURED_CALLS_MIN: Final = 5

# The share of the instances that may be ejected. A general overload must not halve a service.
_EJECTED_PERCENT_MAX: Final = 33

_SERVER_NAME_CHARS_MAX: Final = 255  # The longest TLS server name that Envoy accepts.

# The number of entries in a hash ring, which is gRPC's limit. Without a fixed size, uneven weights
# could make Envoy build a ring of 8 million entries.
_RING_SIZE: Final = 4_096

_HTTP_OPTIONS: Final = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
_TLS_CONTEXT: Final = "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext"
_USES_TLS: Final = class_of("google.protobuf.Struct")()
_USES_TLS["tls"] = True

# The metadata that makes Envoy connect to an endpoint with TLS.
TLS_METADATA: Final[Message] = {"filter_metadata": {"envoy.transport_socket_match": _USES_TLS}}

_RING_HASH: Final[Message] = {
    "lb_policy": "RING_HASH",
    "ring_hash_lb_config": {
        "minimum_ring_size": {"value": _RING_SIZE},
        "maximum_ring_size": {"value": _RING_SIZE},
    },
}

# Makes Envoy pick a locality (a group of endpoints) by its weight, and then an endpoint in it. Each
# version thus keeps its share, even if the policy ignores or adjusts the weights of endpoints.
_LOCALITY_FIRST: Final[Message] = {"common_lb_config": {"locality_weighted_lb_config": {}}}

# The fields for the policies that differ from weighted round robin.
_ENVOY_BALANCING: Final[dict[PolicyName | None, Message]] = {
    "affinity": _RING_HASH,
    "least_response_time": {"lb_policy": "LEAST_REQUEST", **_LOCALITY_FIRST},
    "random": {"lb_policy": "RANDOM", **_LOCALITY_FIRST},
}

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


class Route(NamedTuple):
    """The requests that a route matches, the variant of its cluster, and its action."""

    path: Message
    headers: list[Message]
    variant: Variant
    action: Message


def envoy_routes(calls: CallSettings) -> list[Route]:
    """Return Envoy's routes, of which Envoy uses the first that matches a request.

    gRPC requests go to the HTTP/2 cluster and all others to the HTTP/1.1 cluster, because few
    instances declare their protocol. Within each group, the idempotent requests come first.
    """
    attempts = calls.max_attempts or DEFAULT_MAX_ATTEMPTS
    timeout_ms = calls.attempt_timeout_ms
    if calls.deadline_ms:
        # A route's timeout would cut off a streaming response, but an attempt's timeout ends with
        # the headers. The deadline therefore allows only the attempts that fit into it.
        timeout_ms = min(timeout_ms or calls.deadline_ms, calls.deadline_ms)
        attempts = min(attempts, calls.deadline_ms // timeout_ms)

    # A request that is not idempotent is retried only if it has not reached an instance. Such
    # a retry is always safe, so the service's limit on attempts does not apply.
    delivered_once = _forwarding(calls, "reset-before-request", DEFAULT_MAX_ATTEMPTS, timeout_ms)
    # An idempotent request is also retried after a reset, but never because of its HTTP status.
    # Envoy's budget limits only concurrent retries. If statuses were retried, each proxy with few
    # open requests would triple its load on a service that responds with 503.
    repeatable = (
        _forwarding(calls, "reset", attempts, timeout_ms) if attempts > 1 else delivered_once
    )

    routes = [Route(path, [_IS_GRPC], HTTP2, repeatable) for path in _grpc_matches(calls)]
    routes.append(Route(_ANY_PATH, [_IS_GRPC], HTTP2, delivered_once))

    routes.append(Route(_ANY_PATH, [_IS_IDEMPOTENT], HTTP1, repeatable))
    routes.append(Route(_ANY_PATH, [_HAS_IDEMPOTENCY_KEY], HTTP1, repeatable))
    routes += [Route(path, headers, HTTP1, repeatable) for path, headers in _http_matches(calls)]
    routes.append(Route(_ANY_PATH, [], HTTP1, delivered_once))
    return routes


def _forwarding(
    calls: CallSettings, retry_on: str, attempts: int, timeout_ms: int | None
) -> Message:
    """Return the action of an Envoy route.

    A failed connection and a refused stream are always retried. ``retry_on`` adds one more of
    Envoy's conditions. ``timeout_ms`` limits each attempt.
    """
    return {
        # Zero disables Envoy's timeout of 15 s, which includes the body. Callers have their own.
        "timeout": duration(0),
        "upgrade_configs": [{"upgrade_type": "websocket"}],
        "hash_policy": _envoy_hash_policy(calls),
        "host_rewrite_literal": calls.server_name,
        "retry_policy": {
            "retry_on": f"connect-failure,refused-stream,{retry_on}",
            "num_retries": {"value": attempts - 1},
            "per_try_timeout": duration(timeout_ms / 1000) if timeout_ms else None,
            "retry_host_predicate": [{"name": "other", "typed_config": pack(_OTHER_HOST, {})}],
            "host_selection_retry_max_attempts": _PICKS_PER_RETRY,
        },
    }


def grpc_routes(calls: CallSettings) -> list[Route]:
    """Return the routes for proxyless gRPC.

    Only idempotent calls get a retry policy. gRPC itself repeats any call that no server has seen.
    """
    action: dict[str, object] = {"hash_policy": grpc_hash_policy(calls)}
    if calls.deadline_ms:
        action["max_stream_duration"] = {"max_stream_duration": duration(calls.deadline_ms / 1000)}

    routes: list[Route] = []
    # gRPC rejects a policy with no retries.
    retries = (calls.max_attempts or DEFAULT_MAX_ATTEMPTS) - 1
    if retries:
        retry = {"retry_on": "unavailable", "num_retries": {"value": retries}}
        repeatable = {**action, "retry_policy": retry}
        routes = [Route(path, [], GRPC, repeatable) for path in _grpc_matches(calls)]
    return [*routes, Route(_ANY_PATH, [], GRPC, action)]


def grpc_hash_policy(calls: CallSettings) -> list[Message]:
    """Return the source of gRPC's affinity key, if there is one. gRPC cannot hash a cookie."""
    if calls.key == CALLER_KEY:
        return [{"filter_state": {"key": "io.grpc.channel_id"}}]
    return [policy for policy in _envoy_hash_policy(calls) if "header" in policy]


def _envoy_hash_policy(calls: CallSettings) -> list[Message]:
    if calls.key is None:
        return []
    match calls.key.split(":"):
        case "header", name:
            return [{"header": {"header_name": name.lower()}}]
        case "cookie", name:
            return [{"cookie": {"name": name}}]
        case _:
            return [{"connection_properties": {"source_ip": True}}]


def _grpc_matches(calls: CallSettings) -> Iterator[Message]:
    """Yield the path of each idempotent gRPC call."""
    for glob in calls.idempotent:
        if " " in glob:  # The pattern has an HTTP method.
            continue
        if path := _path_match(glob):
            yield path


def _http_matches(calls: CallSettings) -> Iterator[tuple[Message, list[Message]]]:
    """Yield the path and the headers of each idempotent HTTP request."""
    for glob in calls.idempotent:
        method, _, path_glob = glob.partition(" ")
        if glob.startswith("/"):  # A pattern without an HTTP method is for gRPC.
            continue
        if path := _path_match(path_glob or "*"):
            is_method: Message = {"name": ":method", "string_match": {"exact": method}}
            headers: list[Message] = [] if method == "*" else [is_method]
            yield path, headers


def _path_match(glob: str) -> Message | None:
    """Return the fields that match a path, or None if Envoy might reject them."""
    match re.split(r"\*+", glob):
        case [path]:
            return {"path": path}
        case [prefix, ""]:
            return {"prefix": prefix}
        case parts if len(glob) <= _REGEX_GLOB_CHARS_MAX:
            # Each "*" matches printable ASCII. ".*" would also match other characters, which takes
            # many more of the instructions that Envoy limits.
            return {"safe_regex": {"regex": "[!-~]*".join(map(re.escape, parts))}}
        case _:
            return None


def grpc_cluster_policy(calls: CallSettings, *, has_peers: bool) -> Message:
    """Return the policy fields of a cluster for proxyless gRPC clients.

    Outlier detection is only included if the service has several instances (``has_peers``), because
    gRPC would fail every call if the only instance were ejected. Omitting it also ends an earlier
    ejection of that instance.
    """
    fields: dict[str, object] = {
        "circuit_breakers": {"thresholds": [{"max_requests": {"value": _UNLIMITED}}]}
    }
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
