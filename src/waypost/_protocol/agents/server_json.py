"""The parts of an MCP server's ``server.json`` that are passed on to clients as they came.

They are only validated.  A typed client rejects a whole list for one entry that breaks the schema,
so one careless registration would hide all other servers from it.

Source: ``server.schema.json`` of 2025-12-11, in github.com/modelcontextprotocol/registry.
"""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta


class Input(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A value that whoever installs the server has to give."""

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
    """A header, or a variable of the environment."""

    name: str


class _NamedArgument(NamedInput, frozen=True, tag="named"):
    is_repeated: bool = False


class _PositionalArgument(Input, frozen=True, tag="positional"):
    value_hint: str | None = None
    is_repeated: bool = False

    def __post_init__(self) -> None:
        if self.value is None and self.value_hint is None:
            raise ValueError("a positional argument needs `value` or `valueHint`")


class _Transport(msgspec.Struct, frozen=True):
    type: Literal["stdio", "streamable-http", "sse"]
    url: Annotated[str, Meta(pattern=r"^https?://\S+\Z")] = ""
    headers: list[NamedInput] | None = None

    def __post_init__(self) -> None:
        if self.type != "stdio" and not self.url:
            raise ValueError(f"the transport {self.type} needs a `url`")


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
        # The official registry has entries with an empty object, so that is taken.
        if any(msgspec.structs.astuple(self)) and None in (self.url, self.source):
            raise ValueError("a repository needs a `url`, and a `source` such as 'github'")


class Icon(msgspec.Struct, frozen=True, rename="camel"):
    src: Annotated[str, Meta(max_length=255)]
    mime_type: (
        Literal["image/png", "image/jpeg", "image/jpg", "image/svg+xml", "image/webp"] | None
    ) = None
    sizes: list[Annotated[str, Meta(pattern=r"^([0-9]+x[0-9]+|any)\Z")]] | None = None
    theme: Literal["light", "dark"] | None = None


class Extensions(msgspec.Struct, frozen=True):
    """The field ``_meta``."""

    of_publisher: dict[str, Any] | None = msgspec.field(
        name="io.modelcontextprotocol.registry/publisher-provided", default=None
    )
