"""Convert a service's call settings to the timeouts, retries and hash keys of its routes.

If xDS cannot express a setting exactly, a route errs toward fewer retries.

See gRFC A31 (timeouts), A42 (hash keys) and A44 (retries), and Envoy's ``route_components.proto``.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from waypost._compat.xds.names import GRPC, HTTP1, HTTP2, Variant
from waypost._compat.xds.schema import Message, duration, pack
from waypost._protocol.calls.call_settings import (
    CALLER_KEY,
    DEFAULT_MAX_ATTEMPTS,
    IDEMPOTENT_METHODS,
    CallSettings,
)

_PICKS_PER_RETRY: Final = 20
"""How often a retry picks again to find another instance, which may have only a small share."""
_REGEX_GLOB_CHARS_MAX: Final = 80
"""The longest path that may become a regular expression, which Envoy limits to 100 instructions."""

_OTHER_HOST: Final = "envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate"
_IS_GRPC: Final = {"name": "content-type", "string_match": {"prefix": "application/grpc"}}
_IS_IDEMPOTENT: Final = {
    "name": ":method",
    "string_match": {"safe_regex": {"regex": "|".join(sorted(IDEMPOTENT_METHODS))}},
}
_HAS_IDEMPOTENCY_KEY: Final = {"name": "idempotency-key", "present_match": True}
_ANY_PATH: Final[Message] = {"prefix": ""}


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
