"""Encode and decode the messages of the Nacos gRPC protocol.

Every message is a protobuf ``Payload``. Its metadata contains a Java class name and some headers,
and its body is JSON. Errors are sent as ordinary messages, so the gRPC status is always OK. A null
string or list is equivalent to an absent field. Clients send many additional fields, which are
ignored.

Source: ``nacos_grpc_service.proto`` and ``com.alibaba.nacos.api.remote`` in Nacos 3.1.
"""

from typing import Final, Literal

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.net import protobuf
from waypost._base.net.name_caches import name_cache
from waypost._base.net.protobuf import FieldValues
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.field_limits import validate_json_size
from waypost._compat.nacos.instances import Host
from waypost._compat.nacos.names import NacosName, read_name
from waypost._compat.nacos.namespaces import namespace_for
from waypost._server.api.http_server.errors import code_of
from waypost._server.catalog.access.advice import HOW_TO_SEND_TOKEN
from waypost._server.registry.auth.principals import Principal
from waypost.errors import (
    Denied,
    Invalid,
    TokenExpired,
    Unauthenticated,
    Unavailable,
    WaypostError,
    repr_without,
)

# The protobuf field numbers in ``Payload``.
_METADATA = 2
_BODY = 3
# The field numbers in ``Metadata``.
_TYPE = 3
_HEADERS = 7
# The field numbers in a map entry. The body is an ``Any``, whose value also has the number 2.
_KEY = 1
_VALUE = 2

# The maximum size of a payload's metadata. Valid metadata only contains a type name and a few
# headers.
_METADATA_BYTES_MAX: Final = 8_192

# The maximum number of protobuf fields per message. Payloads are parsed before the client is
# authenticated, so the cost of parsing must be bounded.
_FIELDS_MAX: Final = 64


class NoConfig(WaypostError):
    """The requested configuration does not exist."""


class NotSetUp(WaypostError):
    """The client sent a request before completing the connection setup.

    Clients reconnect when they receive this error.
    """


class NotServed(WaypostError):
    """The request type is not supported."""


_ERROR_CODES: Final[dict[type[WaypostError], int]] = {
    NoConfig: 300,
    NotSetUp: 301,
    NotServed: 302,
    Invalid: 400,
    Denied: 403,
    Unauthenticated: 403,
    Unavailable: 503,
    WaypostError: 500,
}


class Envelope(msgspec.Struct, frozen=True, gc=False):
    """A response of the HTTP API in versions 2 and 3. The code 0 means success."""

    code: int
    message: str
    data: object = None


class Message(msgspec.Struct, frozen=True, kw_only=True, rename="camel", gc=False):
    """The base class of the messages that clients send.

    Each subclass has the same name as the corresponding Nacos message type.
    """

    request_id: str | None = None


class ServerCheckRequest(Message, frozen=True):
    pass


class HealthCheckRequest(Message, frozen=True):
    pass


class ConnectionSetupRequest(Message, frozen=True):
    client_version: str | None = None
    ability_table: dict[str, bool] | None = None


class Acknowledgement(Message, frozen=True):
    result_code: int = 200


class NamingRequest(Message, frozen=True, kw_only=True):
    namespace: str | None = None
    group_name: str | None = None
    service_name: str | None = None

    def name(self, principal: Principal | None) -> NacosName:
        return read_name(
            namespace_for(self.namespace, principal), self.group_name, self.service_name
        )


class InstanceRequest(NamingRequest, frozen=True):
    type: Literal["registerInstance", "deregisterInstance"]
    instance: Host

    def host(self) -> Host:
        return self.instance


class PersistentInstanceRequest(InstanceRequest, frozen=True):
    def host(self) -> Host:
        return msgspec.structs.replace(self.instance, ephemeral=False)


class BatchInstanceRequest(NamingRequest, frozen=True):
    instances: list[Host] | None = None


class SubscribeServiceRequest(NamingRequest, frozen=True):
    subscribe: bool = True
    clusters: str | None = None


class ServiceQueryRequest(NamingRequest, frozen=True):
    cluster: str | None = None
    healthy_only: bool | None = None


class ServiceListRequest(NamingRequest, frozen=True):
    page_no: int = 1
    page_size: int = 10


class ConfigId(Message, frozen=True, kw_only=True):
    tenant: str | None = None
    group: str | None = None
    data_id: str | None = None

    def as_sent(self) -> dict[str, str]:
        """Return the tenant, group and data id exactly as the client sent them.

        The client would not recognize the configuration if these values were normalized.
        """
        return {
            "tenant": self.tenant or "",
            "group": self.group or "",
            "dataId": self.data_id or "",
        }


class ConfigQueryRequest(ConfigId, frozen=True):
    pass


class ConfigRemoveRequest(ConfigId, frozen=True):
    pass


class ConfigPublishRequest(ConfigId, frozen=True):
    content: str
    cas_md5: str | None = None
    addition_map: dict[str, str | None] | None = None


class KnownConfig(ConfigId, frozen=True):
    md5: str | None = None


class ConfigBatchListenRequest(Message, frozen=True):
    listen: bool = True
    config_listen_contexts: list[KnownConfig] | None = None


_RESPONSES: Final[dict[type[Message], str]] = {
    ServerCheckRequest: "ServerCheckResponse",
    HealthCheckRequest: "HealthCheckResponse",
    InstanceRequest: "InstanceResponse",
    PersistentInstanceRequest: "InstanceResponse",
    BatchInstanceRequest: "BatchInstanceResponse",
    SubscribeServiceRequest: "SubscribeServiceResponse",
    ServiceQueryRequest: "QueryServiceResponse",
    ServiceListRequest: "ServiceListResponse",
    ConfigQueryRequest: "ConfigQueryResponse",
    ConfigRemoveRequest: "ConfigRemoveResponse",
    ConfigPublishRequest: "ConfigPublishResponse",
    ConfigBatchListenRequest: "ConfigChangeBatchListenResponse",
}
_TYPES: Final[dict[str, type[Message]]] = {
    **{request.__name__: request for request in _RESPONSES},
    "ConnectionSetupRequest": ConnectionSetupRequest,
    "ErrorResponse": Acknowledgement,
    "SetupAckResponse": Acknowledgement,
    "NotifySubscriberResponse": Acknowledgement,
    "ConfigChangeNotifyResponse": Acknowledgement,
}


class Password(msgspec.Struct, frozen=True, gc=False):
    """An identity's name, and the hash of the access token that a client sends as its password."""

    username: str
    sha256: bytes

    __repr__ = repr_without("username", "sha256")  # A user may have swapped the two.


class Header(msgspec.Struct, frozen=True, gc=False):
    """The message type and the credentials from a payload's metadata."""

    kind: type[Message]
    token: str | Password  # The login token, or else a password, or "".

    __repr__ = repr_without("token")

    def read(self, body: bytes) -> Message:
        validate_json_size(body)
        try:
            return msgspec.json.decode(body, type=self.kind)
        except UNDECODABLE as error:
            raise Invalid(
                f"The message body is invalid: {str(error)[:200]}", field="body"
            ) from None


def split_payload(payload: bytes) -> tuple[Header, bytes]:
    """Split a payload into its header and its JSON body.

    A client's payloads usually differ only in the body, which comes last. To avoid parsing the
    protobuf each time, the header is cached by the bytes that precede the body. If that shortcut
    does not apply, the whole payload is parsed.
    """
    # Guess that the body starts at the first JSON object. ``_header_before`` checks the guess.
    start = payload.find(b'{"', 0, _METADATA_BYTES_MAX)
    header = _header_before(payload[:start], len(payload) - start) if start > 0 else None
    if header is not None:
        return header, payload[start:]

    fields = FieldValues(payload, _FIELDS_MAX)
    body = FieldValues(fields.octets(_BODY), _FIELDS_MAX).octets(_VALUE)
    return _read_metadata(fields.octets(_METADATA)), body


@name_cache(4_096)
def _header_before(head: bytes, body_size: int) -> Header | None:
    """Parse the header from ``head``, the part of a payload that precedes the JSON body.

    Return None if ``head`` does not end with the protobuf tags for a body of ``body_size`` bytes.
    The caller must then parse the whole payload.
    """
    tags = _body_tags(body_size)
    if not head.endswith(tags):
        return None
    return _read_metadata(FieldValues(head.removesuffix(tags), _FIELDS_MAX).octets(_METADATA))


def _body_tags(size: int) -> bytes:
    """Return the bytes that precede a JSON body of this size in a payload."""
    field = protobuf.message(_BODY, protobuf.message(_VALUE, bytes(size)))
    return field[:-size]


def _read_metadata(metadata: bytes) -> Header:
    if len(metadata) > _METADATA_BYTES_MAX:
        raise Invalid(
            f"The message headers exceed the limit of {_METADATA_BYTES_MAX} bytes.", field="headers"
        )

    fields = FieldValues(metadata, _FIELDS_MAX)
    name = fields.octets(_TYPE).decode("latin-1")
    if name not in _TYPES:
        raise NotServed(
            f"The request type {name[:80]!r} is not supported. "
            "See docs/compat/nacos.md for the supported features."
        )

    pairs = [FieldValues(header, 2) for header in fields.repeated(_HEADERS)]  # A key and a value.
    headers = {pair.octets(_KEY).lower(): pair.octets(_VALUE) for pair in pairs}
    token = headers.get(b"accesstoken", b"").decode("latin-1")
    if not token and (password := headers.get(b"password")):
        username = headers.get(b"username", b"").decode("latin-1")
        return Header(_TYPES[name], Password(username, sha256_of(password.decode("latin-1"))))
    return Header(_TYPES[name], token)


def payload_of(type_name: str, body: object) -> bytes:
    metadata = protobuf.message(_METADATA, protobuf.message(_TYPE, type_name.encode()))
    return metadata + protobuf.message(_BODY, protobuf.message(_VALUE, msgspec.json.encode(body)))


def success(request: type[Message], **fields: object) -> bytes:
    """Encode a success response.

    As in Nacos, the response has no request id, because gRPC already matches each response to its
    request.
    """
    body = {"resultCode": 200, "errorCode": 0, "success": True, **fields}
    return payload_of(_RESPONSES[request], body)


def message_of(error: WaypostError) -> str:
    """Return an error's message, with login instructions that apply to Nacos clients."""
    if isinstance(error, TokenExpired):
        return error.message
    if isinstance(error, Unauthenticated):
        return (
            "The accessToken or the password is missing, invalid or expired. Log in with an "
            "identity name as the username and its token from 'waypost allow' as the password."
        )
    how_to_log_in = "Log in with NAME as the username and the token as the password."
    return error.message.replace(HOW_TO_SEND_TOKEN, how_to_log_in)


def failure(request: type[Message], error: WaypostError) -> bytes:
    """Encode an error response.

    Where possible, the error is sent in the normal response type for the request, because the
    generic ``ErrorResponse`` type makes clients reconnect.
    """
    code = code_of(error, _ERROR_CODES)
    expected = None if isinstance(error, NotSetUp) else _RESPONSES.get(request)
    body = {"resultCode": 500, "errorCode": code, "success": False, "message": message_of(error)}
    if isinstance(error, TokenExpired):
        body["waypostError"] = error.code
    return payload_of(expected or "ErrorResponse", body)
