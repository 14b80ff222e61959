"""Parse Nacos HTTP request parameters from the query string and the form body."""

import re
from typing import Any, Final, cast
from urllib.parse import unquote_to_bytes

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.field_limits import validate_json_size
from waypost._compat.nacos.instances import Host
from waypost._compat.nacos.names import NacosName, read_name
from waypost._compat.nacos.namespaces import namespace_for
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.validation import query_pairs, read_body, sender_of
from waypost._server.registry.auth.principals import PRINCIPAL
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Invalid, repr_without
from waypost.model._limits import BODY_BYTES_MAX, ITEMS_MAX

# The maximum size of a form body. The form may contain the login token, so the server must read the
# form before authenticating the client. A small limit restricts how much data an unauthenticated
# client can send. Only the configuration routes accept a larger form, and its login token must be
# in the URL or in a header.
FORM_BYTES_MAX: Final = 65_536

# A part of a form value that is quick to decode and does not end inside an escape.
_CHUNK: Final = re.compile(rb".{1,2048}[^%]*", re.DOTALL)


class Beat(msgspec.Struct, frozen=True, gc=False):
    """The JSON object in the ``beat`` parameter of a heartbeat."""

    ip: str
    port: int
    cluster: str | None = None
    weight: float = 1.0
    metadata: dict[str, object] | None = None


class _BatchItem(msgspec.Struct, frozen=True, rename="camel", gc=False):
    """One item of the ``instances`` parameter, which identifies an instance."""

    ip: str
    port: int
    cluster_name: str | None = None


class NacosParameters(msgspec.Struct, frozen=True, rename="camel", gc=False):
    """The request parameters that any Nacos route accepts. Unknown parameters are ignored."""

    origin: Any  # The `Request`, whose type msgspec cannot convert to. The server sets this field.
    sender: str  # The client's address. The server sets it, and the client cannot override it.
    access_token: str = ""
    username: str = ""
    password: str = ""
    namespace_id: str = ""
    group_name: str = ""
    service_name: str = ""
    group_name_param: str = ""
    service_name_param: str = ""
    cluster_name: str = ""
    cluster: str = ""
    clusters: str = ""
    ip: str = ""
    port: int | None = None
    weight: float | None = None
    healthy: bool = True
    enabled: bool | None = None
    enable: bool | None = None
    ephemeral: bool = True
    metadata: str = ""
    instances: str = ""
    beat: str = ""
    heart_beat: bool = False
    healthy_only: bool = False
    enabled_only: bool | None = None
    with_instances: bool = False
    check_namespace_id_exist: bool = False
    page_no: int = 1
    page_size: int = 20
    tenant: str = ""
    group: str = ""
    data_id: str = ""
    content: str = ""
    type: str = ""
    cas_md5: str = ""
    encrypted_data_key: str = ""
    tag: str = ""
    beta: bool = False
    export: bool = False
    export_v2: bool = False
    search: str = ""
    app_name: str = ""
    config_tags: str = ""
    config_detail: str = ""
    tags: str = msgspec.field(default="", name="config_tags")

    # `tags` and `detail` are version 1's spellings of `configTags` and `configDetail`.
    detail: str = msgspec.field(default="", name="config_detail")

    show: str = ""
    listening_configs: str = msgspec.field(default="", name="Listening-Configs")

    __repr__ = repr_without("access_token", "password")

    @property
    def request(self) -> Request:
        return cast("Request", self.origin)

    def name(self) -> NacosName:
        namespace = namespace_for(self.namespace_id, PRINCIPAL.get())
        return read_name(namespace, self.group_name, self.service_name)

    def host(self) -> Host:
        if self.beat:
            beat = _decode("beat", self.beat, Beat)
            cluster = beat.cluster or self.cluster_name
            pairs = _as_texts(beat.metadata)
            return Host(beat.ip, beat.port, beat.weight, cluster_name=cluster, metadata=pairs)

        if not self.ip or self.port is None:
            field = "port" if self.ip else "ip"
            raise Invalid(f"The {field} parameter is required.", field=field)

        # The parameter has two spellings. Without either, the instance is enabled.
        enabled = self.enable if self.enabled is None else self.enabled
        return Host(
            ip=self.ip,
            port=self.port,
            weight=1.0 if self.weight is None else self.weight,
            healthy=self.healthy,
            enabled=enabled is not False,
            ephemeral=self.ephemeral,
            cluster_name=self.cluster_name or self.cluster,
            metadata=self.pairs(),
        )

    def pairs(self) -> dict[str, str | None] | None:
        return _read_metadata(self.metadata) if self.metadata else None

    def hosts(self) -> list[Host]:
        """Parse the ``instances`` parameter, which selects the instances of a batch."""
        items = _decode("instances", self.instances or "[]", list[_BatchItem])
        return [Host(item.ip, item.port, cluster_name=item.cluster_name) for item in items]


async def read_parameters(request: Request, *, is_authenticated: bool = True) -> NacosParameters:
    """Parse a request's parameters. Before authentication, a large form is left unread."""
    pairs = query_pairs(request.query_string)
    may_be_large = "/cs/" in request.path  # These are the configuration routes.
    length = request.headers.get("content-length", "")[:12]  # Limit the parsing cost.
    is_small = length.isdecimal() and int(length) <= FORM_BYTES_MAX
    must_skip_form = may_be_large and not is_small and not is_authenticated
    if not must_skip_form:
        limit = BODY_BYTES_MAX if may_be_large else FORM_BYTES_MAX
        form = await read_body(request, limit)
        pairs += await _form_pairs(form)

    fields: dict[str, object] = {name: value for name, value in pairs if value}
    fields["origin"] = request
    fields["sender"] = sender_of(request.client.address, request.headers)

    try:
        return msgspec.convert(fields, NacosParameters, strict=False)
    except msgspec.ValidationError as error:
        raise Invalid(f"A parameter is invalid: {error}", field="parameters") from None


async def _form_pairs(form: bytes) -> list[tuple[str, str]]:
    """Decode a form in time slices. Unencoded text is accepted, because curl sends it."""
    if form.count(b"&") >= ITEMS_MAX:
        raise Invalid(f"A form may have at most {ITEMS_MAX} parameters.", field="body")

    pairs: list[tuple[str, str]] = []
    for field in filter(None, form.replace(b"+", b" ").split(b"&")):
        chunks = [unquote_to_bytes(chunk) async for chunk in cooperatively(_CHUNK.findall(field))]
        try:
            name, _, value = b"".join(chunks).decode().partition("=")
        except UnicodeDecodeError:
            raise Invalid("The form is not valid UTF-8.", field="body") from None
        pairs.append((name, value))
    return pairs


def _read_metadata(text: str) -> dict[str, str | None]:
    """Parse metadata given as a JSON object or in the form ``a=1,b=2``."""
    if text == "null":
        return {}

    items = text.split(",")
    is_json = text.lstrip().startswith("{") or not all("=" in item for item in items)
    if is_json:
        return _as_texts(_decode("metadata", text, dict[str, object]))

    metadata: dict[str, str | None] = {}
    for item in items:
        key, _, value = item.partition("=")
        metadata[key] = value
    return metadata


def _as_texts(pairs: dict[str, object] | None) -> dict[str, str | None]:
    """Convert metadata values to strings, because JavaScript clients also send numbers."""
    return {
        key: value if isinstance(value, str | None) else msgspec.json.encode(value).decode()
        for key, value in (pairs or {}).items()
    }


def _decode[T](field: str, text: str, kind: type[T]) -> T:
    validate_json_size(text.encode())
    try:
        return msgspec.json.decode(text, type=kind, strict=False)
    except UNDECODABLE as error:
        raise Invalid(f"The {field} parameter has invalid JSON: {error}", field=field) from None
