"""Tests for MCP health checks. ``tests/interop/deploy`` covers the real SDK servers."""

from random import Random

import pytest

from waypost import Check, Invalid
from waypost._client.provider.check import complete_checks
from waypost._protocol import health_checks
from waypost._protocol.mcp_a2a.descriptions import as_meta
from waypost._server.features.checks.http_probe import HttpResponseReader, request_of
from waypost._server.features.checks.mcp_a2a_probe import judge
from waypost.model import Instance

PACKAGE = {"registryType": "pypi", "identifier": "x", "transport": {"type": "stdio"}}


def probe(*responses: str) -> tuple[str, list[bytes]]:
    (check,) = complete_checks([Check(mcp="/mcp")], Instance("tools", "a", "10.0.0.1", 80))
    requests = []
    for response in responses:
        requests.append(request_of(check))
        reader = HttpResponseReader(check)
        result = reader.feed(f"HTTP/1.1 {response}".encode()) or reader.end()
        check = result.elsewhere
    assert check is None
    return result.status, requests


@pytest.mark.parametrize(
    ("responses", "status"),
    [
        (['200\n\n{"result":{"supportedVersions":[]}}'], "passing"),
        (['400\n\n{"error":{"code":-32022}}'], "passing"),
        (['400\n\n{"error":{"code":-32020}}'], "passing"),
        (['404\n\n{"error":{"code":-32601}}'], "passing"),
        (['200\n\n{"error":{"code":-32601}}'] * 2, "critical"),
        (["401\n\n"], "warning"),
        (["503\n\n"], "critical"),
        (["200\n\n<html>"] * 2, "critical"),
    ],
)
def test_only_an_mcp_response_passes(responses: list[str], status: str) -> None:
    assert probe(*responses)[0] == status


@pytest.mark.parametrize(
    ("code", "status"),
    [(-32001, "passing"), (-32004, "passing"), (-32602, "passing"), (-32603, "critical")],
)
def test_a2a_check_passes_on_protocol_level_errors(code: int, status: str) -> None:
    check = health_checks.Check("a2a", headers={"a2a-version": "1.0"})
    assert judge(check, 200, f'{{"error":{{"code":{code}}}}}', "", "").status == status


def test_older_mcp_server_is_initialized_and_its_session_deleted() -> None:
    handshake = '200\nMcp-Session-Id: s1\n\ndata: {"result":{"protocolVersion":"2025-11-25"}}\n\n'
    status, (_, initialize, delete) = probe("400\n\n", handshake, "200\n\n")

    assert status == "passing"
    assert b'"method":"initialize"' in initialize
    assert delete.startswith(b"DELETE /mcp")
    assert b"mcp-session-id: s1" in delete


@pytest.mark.parametrize(
    ("wrong", "output"),
    [
        ({"name": "tools"}, "com.example/tools"),
        ({"version": 1}, "version"),
        ({"version": "latest"}, "an exact version"),
        ({"version": "^1.2"}, "an exact version"),
        ({"packages": [{"identifier": "x"}]}, "registryType"),
        ({"packages": [PACKAGE | {"version": 1}]}, r"packages\[0\].version"),
        ({"packages": [PACKAGE | {"environmentVariables": {"A": "b"}}]}, "environmentVariables"),
        ({"packages": [PACKAGE | {"transport": {"type": "sse"}}]}, "requires a `url`"),
        ({"packages": [PACKAGE | {"packageArguments": [{"type": "positional"}]}]}, "valueHint"),
        ({"repository": {"url": "https://example.com/a"}}, "`source`"),
        ({"icons": [{"src": "https://example.com/a", "sizes": "48x48"}]}, "sizes"),
        ({"remotes": [{"url": "http://["}]}, "server.json"),
        ({"x": "x" * 140_000}, "the limit is 131072"),
        ({"x": Random(1).randbytes(30_000).hex()}, "when compressed, but the limit is 24576"),
    ],
)
def test_invalid_server_json_is_rejected(wrong: dict[str, object], output: str) -> None:
    with pytest.raises(Invalid, match=output):
        as_meta({"name": "a/b", "description": "", "version": "1"} | wrong, None)


def test_server_json_with_all_optional_fields_is_accepted() -> None:
    token = {"name": "TOKEN", "isSecret": True, "variables": {"v": {"format": "number"}}}
    arguments = [{"type": "named", "name": "--port"}, {"type": "positional", "valueHint": "dir"}]
    package = PACKAGE | {"environmentVariables": [token], "packageArguments": arguments}
    icon = {"src": "https://example.com/a.png", "sizes": ["48x48", "any"], "theme": "dark"}
    fields = {"packages": [package], "icons": [icon], "repository": {}, "_meta": {"com.example": 1}}

    assert as_meta({"name": "a/b", "description": "", "version": "1"} | fields, None)
