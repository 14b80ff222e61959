"""Schemas for the parts of an MCP ``server.json`` that are forwarded to clients unchanged.

These structs are used only for validation. A typed client rejects an entire listing if one entry
violates the schema, so a single bad registration would otherwise hide all other servers.

Source: ``server.schema.json`` of 2025-12-11, in github.com/modelcontextprotocol/registry.
"""

import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal, cast

import msgspec
from msgspec import Meta


class Input(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A value that the user must supply when installing the server."""

    description: str | None = None
    format: Literal["string", "number", "boolean", "filepath"] = "string"
    is_required: bool = False
    is_secret: bool = False
    value: str | None = None
    default: str | None = None
    placeholder: str | None = None
    choices: list[str] | None = None
    variables: "dict[str, Input] | None" = None


class NamedInput(Input, frozen=True):
    """An HTTP header or an environment variable."""

    name: str


class _NamedArgument(NamedInput, frozen=True, tag="named"):
    is_repeated: bool = False


class _PositionalArgument(Input, frozen=True, tag="positional"):
    value_hint: str | None = None
    is_repeated: bool = False

    def __post_init__(self) -> None:
        if self.value is None and self.value_hint is None:
            raise ValueError("A positional argument requires `value` or `valueHint`")


class _Transport(msgspec.Struct, frozen=True):
    type: Literal["stdio", "streamable-http", "sse"]
    url: Annotated[str, Meta(pattern=r"^(https?://\S|\{\w+\})\S*\Z")] = ""
    headers: list[NamedInput] | None = None

    def __post_init__(self) -> None:
        if self.type != "stdio" and not self.url:
            raise ValueError(f"The {self.type} transport requires a `url`")


class Package(msgspec.Struct, frozen=True, rename="camel"):
    registry_type: str
    identifier: str
    transport: _Transport
    version: Annotated[str, Meta(min_length=1)] | None = None
    registry_base_url: str | None = None
    file_sha256: Annotated[str, Meta(pattern=r"^[a-f0-9]{64}\Z")] | None = None
    runtime_hint: str | None = None
    runtime_arguments: list[_NamedArgument | _PositionalArgument] | None = None
    package_arguments: list[_NamedArgument | _PositionalArgument] | None = None
    environment_variables: list[NamedInput] | None = None

    @property
    def http_path(self) -> str:
        """The path at which the package serves MCP, or "" if it declares no literal path."""
        match = re.fullmatch(r"https?://[^/]+(/(?!/)[^{}?#]*)", self.transport.url)
        return match[1] if match and self.transport.type == "streamable-http" else ""


class Repository(msgspec.Struct, frozen=True):
    url: str | None = None
    source: str | None = None
    id: str | None = None
    subfolder: str | None = None

    def __post_init__(self) -> None:
        # Accept an empty object, because some entries in the official registry have one.
        if any(msgspec.structs.astuple(self)) and None in (self.url, self.source):
            raise ValueError("A repository requires a `url` and a `source` such as 'github'")


class Icon(msgspec.Struct, frozen=True, rename="camel"):
    src: Annotated[str, Meta(max_length=255)]
    mime_type: (
        Literal["image/png", "image/jpeg", "image/jpg", "image/svg+xml", "image/webp"] | None
    ) = None
    sizes: list[Annotated[str, Meta(pattern=r"^([0-9]+x[0-9]+|any)\Z")]] | None = None
    theme: Literal["light", "dark"] | None = None


class Extensions(msgspec.Struct, frozen=True):
    """The contents of the ``_meta`` field of a ``server.json`` document."""

    of_publisher: dict[str, Any] | None = msgspec.field(
        name="io.modelcontextprotocol.registry/publisher-provided", default=None
    )


def upgraded(server: Mapping[str, Any]) -> dict[str, Any]:
    """Rename the snake_case fields of the 2025-07-09 schema to their current camelCase names."""
    fields = dict(server)
    if "website_url" in fields:
        fields.setdefault("websiteUrl", fields.pop("website_url"))
    for name in fields.keys() & {"packages", "remotes"}:
        fields[name] = _renamed(fields[name])
    if fields != server and "/2025-07-09/" in str(fields.get("$schema")):
        del fields["$schema"]
    return fields


def _renamed(value: object, *, has_user_keys: bool = False) -> object:
    """Convert nested field names to camelCase, except for the names of variables."""
    if isinstance(value, list):
        return [_renamed(each) for each in cast("list[object]", value)]
    if not isinstance(value, dict):
        return value
    return {
        key if has_user_keys else _camel_case(key): _renamed(
            each, has_user_keys=key == "variables" and not has_user_keys
        )
        for key, each in cast("dict[str, object]", value).items()
    }


def _camel_case(name: str) -> str:
    if not re.match(r"(registry|runtime|package|environment|file|is|value)_", name):
        return name
    return re.sub(r"_([a-z])", lambda match: match[1].upper(), name)
