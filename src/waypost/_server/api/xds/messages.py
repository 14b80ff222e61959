"""Decode xDS requests and encode xDS responses.

Responses are assembled from pre-encoded resources, so a resource is encoded only once however many
streams receive it.

The field numbers come from Envoy's ``discovery.proto``.
"""

from collections.abc import Iterator
from importlib import import_module
from typing import Any, Final

from waypost._server.api.xds.delta import DeltaRequest
from waypost._server.api.xds.resources import Resource
from waypost._server.api.xds.sotw import SotwRequest
from waypost._server.api.xds.stream import Response
from waypost._server.interop import protobuf
from waypost.errors import Invalid, shortened
from waypost.model._limits import TEXT_CHARS_MAX

_discovery: Final[Any] = import_module("envoy.service.discovery.v3.discovery_pb2")
_DecodeError: Final[Any] = import_module("google.protobuf.message").DecodeError


def decode_sotw(data: bytes) -> tuple[SotwRequest, str]:
    """Decode a discovery request, and return the request and the client's name.

    The name may be empty, because clients only have to send their name in the first request of a
    stream.
    """
    message = _parsed(_discovery.DiscoveryRequest, data)
    request = SotwRequest(
        kind=message.type_url,
        names=tuple(message.resource_names),
        nonce=message.response_nonce,
        version=message.version_info,
        error=_error(message),
    )
    return request, _client(message)


def decode_delta(data: bytes) -> tuple[DeltaRequest, str]:
    """Decode a discovery request, and return the request and the client's name.

    The name may be empty, because clients only have to send their name in the first request of a
    stream.
    """
    message = _parsed(_discovery.DeltaDiscoveryRequest, data)
    request = DeltaRequest(
        kind=message.type_url,
        subscribe=tuple(message.resource_names_subscribe),
        unsubscribe=tuple(message.resource_names_unsubscribe),
        initial=dict(message.initial_resource_versions),
        nonce=message.response_nonce,
        error=_error(message),
    )
    return request, _client(message)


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


def _parsed(kind: Any, data: bytes) -> Any:
    try:
        return kind.FromString(data)
    except _DecodeError:
        raise Invalid(
            f"The request ({len(data)} bytes) is not a valid {kind.DESCRIPTOR.name}."
        ) from None


def _error(message: Any) -> str | None:
    return shortened(message.error_detail.message) if message.HasField("error_detail") else None


def _client(message: Any) -> str:
    node = message.node
    return shortened(" ".join(filter(None, (node.id, node.user_agent_name))), TEXT_CHARS_MAX)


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
