"""Store and parse the descriptions of MCP servers and A2A agents, and derive their health checks.

A description is a JSON document, either a ``server.json`` or an agent card. It is split into chunks
that fit in a metadata value and stored under the keys ``mcp-0``, ``mcp-1`` and so on, so that every
API can carry it. An MCP server without a description declares only its path, with the
metadata pair ``mcp=/path``. This module performs no I/O.

Listings combine the paths in the description with the instance's address. A provider behind a proxy
or load balancer replaces that address with the metadata key ``public_base_url``.
"""

import re
from functools import lru_cache
from itertools import count, takewhile
from typing import Any, Final, Literal, cast
from urllib.parse import SplitResult, urlsplit

import msgspec

from waypost._net.host_port import join_host_port
from waypost._protocol.calls.destinations import destination_of
from waypost._protocol.health_checks import Check, protocol_of, validate_checks
from waypost._protocol.mcp_a2a import agent_card, mcp_messages, server_json
from waypost._protocol.mcp_a2a.keys import FIRST_KEYS, Description
from waypost._protocol.mcp_a2a.packing import compact_json, pack, unpack
from waypost.errors import Invalid
from waypost.model import Instance

DescriptionKind = Literal["mcp", "a2a"]
"""The protocol that a description is for."""
PROTOCOLS: Final[tuple[DescriptionKind, ...]] = ("mcp", "a2a")
HTTP_BINDINGS: Final = ("JSONRPC", "HTTP+JSON")
"""The A2A transport protocols that Waypost supports in health checks and listings."""
_BASE_URL: Final = re.compile(
    r"https?://(\w[\w.-]*|\[[\da-fA-F:.]+\])(:(?P<port>[1-9]\d{0,4}))?(/[\w.~%/:@!$&'()*+,;=-]*)?",
    re.ASCII,
)
_CHUNK_CHARS: Final = 512
"""The maximum length of one chunk of a description.

Each chunk is stored in one metadata value, and metadata values are limited to this length.
"""
DESCRIPTION_CHARS_MAX: Final = 128 * 1024
"""The maximum length of a description. This is three times the largest known ``server.json``."""
_STORED_CHARS_MAX: Final = 48 * _CHUNK_CHARS
"""The maximum length of a description as it is stored. A longer description is compressed.

An instance may have 64 metadata pairs, so a limit of 48 chunks leaves 16 pairs for other uses.
"""
_DEPTH_MAX: Final = 32
"""The maximum nesting depth of a description.

Deeply nested JSON could make an encoder or decoder exceed Python's recursion limit.
"""
_SERVER_NAME: Final = re.compile(r"(?=.{3,200}$)[a-zA-Z0-9][a-zA-Z0-9.-]*/\w[\w.-]*", re.ASCII)
VERSION: Final = re.compile(r"(?!latest$|.*\.[xX]$)[\w${][\w.+!@${}-]{0,254}", re.ASCII)
"""An exact version, or a placeholder such as ``${VERSION}`` that a release script replaces."""
_URL_VARIABLE: Final = re.compile(r"\{([\w-]+)\}")
_URL_VARIABLES_MAX: Final = 8
"""The maximum number of variables to replace in a URL. The limit bounds the size of the result."""


class _Remote(msgspec.Struct, frozen=True, rename="camel"):
    """A network endpoint in a description.

    The MCP term is "remote", and the A2A term is "interface".
    """

    url: str
    type: str = ""
    protocol_binding: str = ""
    protocol_version: str = "1.0"
    tenant: str = ""
    headers: list[server_json.NamedInput] = []
    variables: dict[str, dict[str, object]] | None = None


class _AdditionalInterface(msgspec.Struct, frozen=True):
    url: str
    transport: str = ""


class _Skill(msgspec.Struct, frozen=True, rename="camel"):
    id: str
    name: str
    description: str = ""
    tags: list[str] = []
    examples: list[str] = []
    input_modes: list[str] = []
    output_modes: list[str] = []


class Described(msgspec.Struct, frozen=True, rename="camel"):
    """The fields of a ``server.json`` or an agent card that Waypost parses.

    Some fields are only validated, because clients reject an entire listing if one entry has a
    value of the wrong type.
    """

    name: str
    description: str
    version: str
    # MCP server fields
    schema: str = msgspec.field(name="$schema", default="")
    title: str = ""
    website_url: str = ""
    repository: server_json.Repository | None = None
    icons: list[server_json.Icon] = []
    meta: server_json.Extensions | None = msgspec.field(name="_meta", default=None)
    packages: list[server_json.Package] = []
    remotes: list[_Remote] = []
    # Fields of an agent card
    skills: list[_Skill] = []
    supported_interfaces: list[_Remote] = []
    # Fields from A2A 0.3
    url: str = ""
    preferred_transport: str = "JSONRPC"
    additional_interfaces: list[_AdditionalInterface] = []

    @property
    def interfaces(self) -> list[_Remote]:
        """The agent's HTTP interfaces, in order of preference."""
        older = [_Remote(self.url, "", self.preferred_transport, "0.3")] if self.url else []
        older += [
            _Remote(each.url, "", each.transport, "0.3") for each in self.additional_interfaces
        ]
        given = self.supported_interfaces or older
        return [each for each in given if each.protocol_binding in HTTP_BINDINGS]


_FOREIGN_FIELDS: Final = {
    "mcp": {"skills", "supportedInterfaces", "url", "preferredTransport", "additionalInterfaces"},
    "a2a": {
        "$schema",
        "title",
        "websiteUrl",
        "repository",
        "icons",
        "_meta",
        "packages",
        "remotes",
    },
}
"""The fields of ``Described`` that belong to the other protocol, and may therefore have any value.
"""


def as_meta(mcp: Description | None, a2a: Description | None) -> dict[str, str]:
    """Encode the ``mcp=`` and ``a2a=`` registration arguments as instance metadata.

    Raises:
        Invalid: A description is malformed or too long.
    """
    meta: dict[str, str] = {}
    for protocol, given in zip(PROTOCOLS, (mcp, a2a), strict=True):
        if given is None:
            continue
        try:
            fields = server_json.upgraded(given) if protocol == "mcp" else dict(given)
            text = compact_json(fields)
        except (TypeError, ValueError, RecursionError) as error:
            raise _unreadable(protocol, error) from None
        read_description(protocol, text)
        text = pack(text, _STORED_CHARS_MAX)
        if len(text) > _STORED_CHARS_MAX:
            raise _too_long(protocol, f"{len(text)} characters when compressed", _STORED_CHARS_MAX)
        chunks = re.findall(f".{{1,{_CHUNK_CHARS}}}", text)
        meta |= {f"{protocol}-{number}": chunk for number, chunk in enumerate(chunks)}
    return meta


def text_of(instance: Instance, protocol: DescriptionKind) -> str:
    """Return an instance's description as JSON text, or "" if it has none."""
    chunks = takewhile(bool, (instance.meta.get(f"{protocol}-{n}", "") for n in count()))
    return unpack("".join(chunks))


def description_of(instance: Instance, kind: DescriptionKind) -> dict[str, Any] | None:
    """Return the ``mcp=`` or ``a2a=`` description that an instance was registered with.

    Args:
        instance: The instance whose metadata contains the description.
        kind: The protocol, either "mcp" or "a2a".

    Returns:
        The decoded description, or None if the instance has none for this protocol.
    """
    text = text_of(instance, kind)
    return msgspec.json.decode(text, type=dict[str, Any]) if text else None


def mcp_path_of(instance: Instance) -> str:
    """Return the path from the metadata pair ``mcp=/path``, or "" if there is none."""
    path = instance.meta.get("mcp", "")
    return path if path.startswith("/") and not path.startswith("//") else ""


def mcp_url_of(instance: Instance, described: Described) -> SplitResult:
    """Return the URL of an MCP server's endpoint.

    Callers should use only the path and query of this URL, and take the host and port from the
    instance.
    """
    urls = [_expanded_url(each) for each in described.remotes if each.type == "streamable-http"]
    urls += [mcp_path_of(instance), *(each.http_path for each in described.packages)]
    return urlsplit(next(filter(None, urls), "/mcp"))


def _expanded_url(remote: _Remote) -> str:
    """Replace the variables in a remote's URL with their declared values."""
    variables = remote.variables or {}
    values = {name: each.get("value") or each.get("default") for name, each in variables.items()}
    url = _URL_VARIABLE.sub(
        lambda match: str(values.get(match[1]) or match[0]), remote.url, _URL_VARIABLES_MAX
    )
    # A leading variable, as in "{baseUrl}/mcp", stands for the scheme and host.
    return url[match.end() :] if (match := _URL_VARIABLE.match(url)) else url


def origin_of_instance(instance: Instance) -> str:
    """Return the scheme, host and port of an instance as a URL."""
    to = destination_of(instance, "")
    return f"{'https' if to.uses_tls else 'http'}://{join_host_port(to.host, to.port)}"


def public_base_url_of(instance: Instance) -> str:
    """Return the declared public base URL without a trailing slash, or "" if there is none.

    Raises:
        Invalid: The value is not an HTTP(S) URL to which a path can be appended.
    """
    url = instance.meta.get("public_base_url")
    if url is None:
        return ""
    match = _BASE_URL.fullmatch(url)
    if match is None or int(match["port"] or 0) > 65_535:
        raise Invalid(
            "The metadata value 'public_base_url' is not a valid base URL. Use an http or https "
            "URL without credentials, query or fragment, such as 'https://tools.example.com'.",
            field="meta",
        )
    return url.rstrip("/")


@lru_cache(256)  # Cache the result, because replicas usually have the same description.
def read_description(protocol: DescriptionKind, text: str) -> Described:
    """Parse and validate a description.

    Raises:
        Invalid: The description is malformed or too long.
    """
    if len(text) > DESCRIPTION_CHARS_MAX:
        raise _too_long(protocol, f"{len(text)} characters as JSON", DESCRIPTION_CHARS_MAX)
    try:
        fields = msgspec.json.decode(text, type=dict[str, Any])
        _check_depth(fields, _DEPTH_MAX)
        foreign = _FOREIGN_FIELDS[protocol]
        fields = {k: v for k, v in fields.items() if v is not None and k not in foreign}
        if protocol == "a2a":
            fields = without_nulls(fields)
            msgspec.convert(fields, agent_card.ForwardedFields)
        read = msgspec.convert(fields, Described)
        for url in (*map(_expanded_url, read.remotes), *(each.url for each in read.interfaces)):
            urlsplit(url)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise _unreadable(protocol, error) from None
    if protocol == "mcp" and not _SERVER_NAME.fullmatch(read.name):
        raise Invalid(
            f"{read.name[:80]!r} is not a valid MCP server name. Use the form "
            "'com.example/tools', with at most 200 characters.",
            field="mcp",
        )
    if protocol == "mcp" and not VERSION.fullmatch(read.version):
        raise Invalid(
            f"{read.version[:80]!r} is not a valid MCP server version. Use an exact version, such "
            "as '1.0.0'.",
            field="mcp",
        )
    return read


def without_nulls(card: Description) -> dict[str, Any]:
    """Return an agent card without the null fields of its skills and interfaces."""
    cleaned = dict(card)
    for name in ("skills", "supportedInterfaces", "additionalInterfaces"):
        if name in card:
            try:
                items = msgspec.convert(card[name], list[dict[str, Any]])
            except msgspec.ValidationError:
                raise ValueError(f"`{name}` must be a list of objects") from None
            cleaned[name] = [{k: v for k, v in each.items() if v is not None} for each in items]
    return cleaned


def _check_depth(value: object, left: int) -> None:
    if not left:
        raise ValueError(f"The JSON is nested more than {_DEPTH_MAX} levels deep")
    if isinstance(value, dict):
        value = list(cast("Description", value).values())
    for each in cast("list[object]", value) if isinstance(value, list) else ():
        _check_depth(each, left - 1)


def _too_long(protocol: DescriptionKind, size: str, limit: int) -> Invalid:
    return Invalid(
        f"The {protocol} description has {size}, but the limit is {limit}. Remove examples, and "
        "refer to icons by URL.",
        field=protocol,
    )


def _unreadable(protocol: DescriptionKind, error: Exception) -> Invalid:
    what = "a server.json" if protocol == "mcp" else "an agent card"
    return Invalid(
        f"The {protocol} description is invalid: {error}. Pass the fields of {what}.",
        field=protocol,
    )


def with_protocol_checks(
    instance: Instance, checks: tuple[Check, ...] | None
) -> tuple[Check, ...] | None:
    """Add a health check for MCP and for A2A, if the instance declares them.

    A protocol that already has a check is skipped. An empty tuple disables all checks and is
    returned unchanged.

    Raises:
        Invalid: The metadata or one of the resulting checks is invalid.
    """
    if checks == () or FIRST_KEYS.isdisjoint(instance.meta):
        return checks
    public_base_url_of(instance)  # This call raises an error if the URL is invalid.
    # Skip TLS verification, because the certificate is issued for the service name while the check
    # connects to an address. The check sends no secrets.
    tls = destination_of(instance, "").uses_tls
    origin = origin_of_instance(instance)
    given = {name for each in checks or () for name in (each.id, protocol_of(each))}
    for call in (_mcp_check(instance), _a2a_check(instance)):
        if call is not None and call.id not in given:
            target = f"{origin}/{call.target.removeprefix('/')}"
            check = msgspec.structs.replace(call, kind="http", target=target, tls_skip_verify=tls)
            checks = (*(checks or ()), check)
    validate_checks(checks or ())
    return checks


def _mcp_check(instance: Instance) -> Check | None:
    path = mcp_path_of(instance)
    if text := text_of(instance, "mcp"):
        url = mcp_url_of(instance, read_description("mcp", text))
        path = _target(url.path or "/", url.query)
    headers, body = mcp_messages.DISCOVER_HEADERS, mcp_messages.DISCOVER
    return Check("mcp", target=path, method="POST", headers=headers, body=body) if path else None


def _a2a_check(instance: Instance) -> Check | None:
    """Build the health check for an A2A agent, or return None if the instance has no card.

    The check requests a nonexistent task. This exercises the agent's task store without starting
    any work.
    """
    if not (text := text_of(instance, "a2a")):
        return None
    interfaces = read_description("a2a", text).interfaces
    if not interfaces:
        return Check("a2a", target="/.well-known/agent-card.json")
    best = min(interfaces, key=lambda each: each.protocol_binding != "JSONRPC")
    url, is_older = urlsplit(best.url), best.protocol_version.startswith("0.")
    headers = {"content-type": "application/json", "a2a-version": "0.3" if is_older else "1.0"}
    if best.protocol_binding != "JSONRPC":
        path = url.path.rstrip("/") + ("/v1" if is_older else "") + "/tasks/waypost-check"
        return Check("a2a", target=_target(path, url.query), headers=headers)
    method = "tasks/get" if is_older else "GetTask"
    body = mcp_messages.call(method, {"id": "waypost-check"})
    target = _target(url.path, url.query)
    return Check("a2a", target=target, method="POST", headers=headers, body=body)


def _target(path: str, query: str) -> str:
    return f"{path}?{query}" if query else path
