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
from waypost._server.api.xds.stream import Response, validate_count
from waypost._server.interop import protobuf
from waypost.errors import Invalid, shortened
from waypost.model._limits import TEXT_CHARS_MAX

_FIELDS: Final = {
    "Node": {1: "string id", 6: "string user_agent_name"},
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
}
"""The request fields that the server reads, by message and field number.

The parser skips all other fields. With Envoy's complete definitions, it would spend up to 200 ms on
the metadata of a node.
"""
_DecodeError: Final[Any] = import_module("google.protobuf.message").DecodeError


def _message_classes() -> dict[str, Any]:
    """Build the protobuf classes for ``_FIELDS``."""
    descriptors: Any = import_module("google.protobuf.descriptor_pb2")
    file = descriptors.FileDescriptorProto(name="requests.proto", syntax="proto3")
    for message_name, fields in _FIELDS.items():
        message = file.message_type.add(name=message_name)
        for number, declaration in fields.items():
            *repeated, kind, name = declaration.split()
            label = "LABEL_REPEATED" if repeated else "LABEL_OPTIONAL"
            field = message.field.add(name=name, number=number, label=label, type="TYPE_STRING")
            if kind in _FIELDS:
                field.type, field.type_name = field.TYPE_MESSAGE, f".{kind}"
    classes: dict[str, Any] = import_module("google.protobuf.message_factory").GetMessages([file])
    return classes


_CLASSES: Final = _message_classes()


def decode_sotw(data: bytes) -> tuple[SotwRequest, str]:
    """Decode a discovery request, and return the request and the client's name.

    The name may be empty, because clients only have to send their name in the first request of a
    stream.
    """
    message = _parsed(_CLASSES["DiscoveryRequest"], data)
    validate_count(len(message.resource_names))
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
    message = _parsed(_CLASSES["DeltaDiscoveryRequest"], data)
    subscribe, unsubscribe = message.resource_names_subscribe, message.resource_names_unsubscribe
    validate_count(max(len(subscribe) + len(unsubscribe), len(message.initial_resource_versions)))
    request = DeltaRequest(
        kind=message.type_url,
        subscribe=tuple(subscribe),
        unsubscribe=tuple(unsubscribe),
        initial={each.key: each.value for each in message.initial_resource_versions},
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
