"""Schemas for the parts of an A2A agent card that are forwarded to clients unchanged.

These structs are used only for validation. A2A allows additional fields, so unknown fields are
ignored. An optional field may be null, because some SDKs serialize unset fields that way.

Source: ``a2a.proto`` of A2A 1.0 and ``a2a.json`` of A2A 0.3, in github.com/a2aproject/A2A.
"""

from typing import Any

import msgspec


class _Capabilities(msgspec.Struct, frozen=True, rename="camel"):
    streaming: bool | None = None
    push_notifications: bool | None = None
    extended_agent_card: bool | None = None
    extensions: list[dict[str, Any]] | None = None


class _Provider(msgspec.Struct, frozen=True):
    organization: str | None = None
    url: str | None = None


class ForwardedFields(msgspec.Struct, frozen=True, rename="camel"):
    capabilities: _Capabilities | None = None
    provider: _Provider | None = None
    documentation_url: str | None = None
    icon_url: str | None = None
    default_input_modes: list[str] | None = None
    default_output_modes: list[str] | None = None
    security_schemes: dict[str, dict[str, Any]] | None = None
    security_requirements: list[dict[str, Any]] | None = None
    # A field from A2A 0.3
    security: list[dict[str, list[str]]] | None = None
