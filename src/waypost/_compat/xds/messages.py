"""Decode xDS requests and encode xDS responses.

Responses are assembled from pre-encoded resources, so a resource is encoded only once however many
streams receive it. Each part of a response is a message, because concatenating encoded messages
merges their fields.
"""

from collections.abc import Iterator
from typing import Any, Final

from waypost._compat.xds.delta import DeltaRequest
from waypost._compat.xds.dirty_names import NAMES_AT_ONCE
from waypost._compat.xds.limits import validate_count
from waypost._compat.xds.nodes import NAMESPACE_PREFIX
from waypost._compat.xds.resources import Response
from waypost._compat.xds.schema import encode, parse
from waypost._compat.xds.sotw import SotwRequest
from waypost.errors import shortened
from waypost.model import validate_namespace
from waypost.model._limits import TEXT_CHARS_MAX

SOTW_REQUEST: Final = "envoy.service.discovery.v3.DiscoveryRequest"
SOTW_RESPONSE: Final = "envoy.service.discovery.v3.DiscoveryResponse"
DELTA_REQUEST: Final = "envoy.service.discovery.v3.DeltaDiscoveryRequest"
DELTA_RESPONSE: Final = "envoy.service.discovery.v3.DeltaDiscoveryResponse"


def decode_sotw(data: bytes) -> tuple[SotwRequest, str]:
    """Decode a request, and return it with the client's name.

    The name may be "", because a client only has to send it in the first request of a stream.
    """
    message = parse(SOTW_REQUEST, data)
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
    """Return a request and the client's name, as ``decode_sotw`` does."""
    message = parse(DELTA_REQUEST, data)
    subscribe = message.resource_names_subscribe
    unsubscribe = message.resource_names_unsubscribe
    validate_count(max(len(subscribe) + len(unsubscribe), len(message.initial_resource_versions)))

    request = DeltaRequest(
        kind=message.type_url,
        subscribe=tuple(subscribe),
        unsubscribe=tuple(unsubscribe),
        initial={entry.key: entry.value for entry in message.initial_resource_versions},
        nonce=message.response_nonce,
        error=_error(message),
        namespace=namespace_in(message),
    )
    return request, client_of(message)


def encode_sotw(response: Response, version: str) -> Iterator[bytes]:
    header = {"version_info": version, "type_url": response.kind, "nonce": response.nonce}
    yield encode(SOTW_RESPONSE, header)
    for start in range(0, len(response.resources), NAMES_AT_ONCE):
        batch = response.resources[start : start + NAMES_AT_ONCE]
        yield encode(SOTW_RESPONSE, {"resources": [resource.body for resource in batch]})


def encode_delta(response: Response, version: str) -> Iterator[bytes]:
    header = {"system_version_info": version, "type_url": response.kind, "nonce": response.nonce}
    yield encode(DELTA_RESPONSE, header)
    for resource in response.resources:
        entry = {"name": resource.name, "version": resource.version, "resource": resource.body}
        yield encode(DELTA_RESPONSE, {"resources": [entry]})
    for name in response.removed:
        yield encode(DELTA_RESPONSE, {"removed_resources": [name]})


def _error(message: Any) -> str | None:
    return shortened(message.error_detail.message) if message.HasField("error_detail") else None


def client_of(message: Any) -> str:
    node = message.node
    return shortened(" ".join(filter(None, (node.id, node.user_agent_name))), TEXT_CHARS_MAX)


def namespace_in(message: Any) -> str:
    """Return the namespace that a message's ``node`` field selects, or "" if it selects none."""
    cluster: str = message.node.cluster
    has_namespace = cluster.startswith(NAMESPACE_PREFIX)
    return validate_namespace(cluster.removeprefix(NAMESPACE_PREFIX)) if has_namespace else ""
