"""Tests for the forms in which people publish ``server.json`` files and agent cards."""

import base64
import json
import zlib
from typing import Any

import pytest

from waypost._protocol.mcp_a2a.descriptions import (
    as_meta,
    description_of,
    read_description,
    with_protocol_checks,
)
from waypost._protocol.mcp_a2a.packing import unpack
from waypost.errors import Invalid
from waypost.model import Instance

BASE: dict[str, Any] = {"name": "com.example/tools", "description": "Tools", "version": "1"}


def instance_with(mcp: Any = None, a2a: Any = None) -> Instance:
    return Instance("tools", "1", "127.0.0.1", 80, meta=as_meta(mcp, a2a))


def check_target_of(instance: Instance) -> str:
    (check,) = with_protocol_checks(instance, None) or ()
    return check.target.removeprefix("http://127.0.0.1:80")


@pytest.mark.parametrize(
    "fields",
    [
        {"version": "${VERSION}"},
        {"skills": ["search"], "url": {"docs": "https://example.com"}},
        {"x": "长" * 20_000},
        {f"x{number}": "x" * 5_000 for number in range(20)},
    ],
)
def test_server_json_is_stored_unchanged(fields: dict[str, Any]) -> None:
    assert description_of(instance_with(BASE | fields), "mcp") == BASE | fields


def test_compressed_description_is_valid_without_unpacking() -> None:
    stored = "".join(instance_with(BASE | {"title": "Tools", "x": "x" * 50_000}).meta.values())

    assert read_description("mcp", stored).title == "Tools"


@pytest.mark.parametrize("packed", [{"name": "com.example/other"}, {"x": "x" * 50_000}, []])
def test_compressed_fields_cannot_rename_or_inflate_a_description(packed: object) -> None:
    encoded = base64.b64encode(zlib.compress(json.dumps(packed).encode())).decode()

    text = unpack(json.dumps(BASE | {"x-waypost-zlib": encoded}))

    assert json.loads(text)["name"] == BASE["name"]
    assert len(text) < 1_000


def test_snake_case_fields_are_converted() -> None:
    package = {"identifier": "tools", "transport": {"type": "sse", "url": "{base}/sse"}}
    old = {"name": "A_B", "is_secret": True, "variables": {"file_name": {"is_required": True}}}
    new = {"name": "A_B", "isSecret": True, "variables": {"file_name": {"isRequired": True}}}
    packages = [package | {"registry_type": "npm", "environment_variables": [old]}]

    assert description_of(instance_with(BASE | {"packages": packages}), "mcp") == BASE | {
        "packages": [package | {"registryType": "npm", "environmentVariables": [new]}]
    }


@pytest.mark.parametrize("url", ["{baseUrl}/v1/mcp", "https://{host}/{api}/mcp"])
def test_check_path_has_no_url_variables(url: str) -> None:
    remote = {"type": "streamable-http", "url": url, "variables": {"api": {"default": "v1"}}}

    assert check_target_of(instance_with(BASE | {"remotes": [remote]})) == "/v1/mcp"


@pytest.mark.parametrize(
    ("url", "path"),
    [
        ("http://localhost:{port}/api/mcp", "/api/mcp"),
        ("http://localhost:3000/", "/"),
        ("http://localhost:{port}{path}", "/mcp"),
        ("http://localhost/{path}", "/mcp"),
    ],
)
def test_server_without_a_remote_is_checked_at_its_package_path(url: str, path: str) -> None:
    transport = {"type": "streamable-http", "url": url}
    package = {"registryType": "oci", "identifier": "tools", "transport": transport}

    assert check_target_of(instance_with(BASE | {"packages": [package]})) == path


def test_grpc_agent_is_checked_at_its_additional_interface() -> None:
    card = BASE | {"url": "agent:50051", "preferredTransport": "GRPC"}
    card["additionalInterfaces"] = [{"url": "http://agent/rpc", "transport": "JSONRPC"}]

    assert check_target_of(instance_with(a2a=card)) == "/rpc"


@pytest.mark.parametrize(
    "wrong",
    [
        {"capabilities": {"streaming": "yes"}},
        {"defaultInputModes": "text"},
        {"securitySchemes": [{"type": "http"}]},
        {"skills": ["plan"]},
        {"skills": [{"id": "plan", "name": "Plan", "inputModes": "text"}]},
    ],
)
def test_card_that_violates_a2a_is_rejected(wrong: dict[str, Any]) -> None:
    with pytest.raises(Invalid, match=f"{next(iter(wrong))}.*agent card"):
        as_meta(None, BASE | wrong)
