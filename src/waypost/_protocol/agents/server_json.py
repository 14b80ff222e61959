"""Schemas for the parts of an MCP ``server.json`` that are forwarded to clients unchanged.

These structs are used only for validation. A typed client rejects an entire listing if one entry
violates the schema, so a single bad registration would otherwise hide all other servers.

Source: ``server.schema.json`` of 2025-12-11, in github.com/modelcontextprotocol/registry.
"""

from typing import Annotated, Any, Literal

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
    url: Annotated[str, Meta(pattern=r"^https?://\S+\Z")] = ""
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
