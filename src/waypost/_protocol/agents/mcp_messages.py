"""The subset of MCP's JSON-RPC messages that a load balancer needs to parse and send.

Source: https://modelcontextprotocol.io/specification/2026-07-28
"""

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

SESSION_HEADER: Final = "mcp-session-id"
SESSION_GONE: Final = "Session not found. Its replica is no longer available, so connect again."
READS: Final = re.compile(
    r"(tools|prompts|resources|resources/templates|tasks)/(list|read|get)|server/discover"
    r"|completion/complete|initialize|ping|notifications/initialized"
)
"""Matches the methods that are safe to retry on another replica."""
EVENT: Final = re.compile(rb"^data: ?(\{.*)\n", re.MULTILINE)
"""Matches a JSON-RPC message in a server-sent event stream."""
_VERSION: Final = "2026-07-28"
_PAGES_MAX: Final = 20
"""The maximum number of pages to fetch from a server's tool list.

The limit prevents an endless loop if a faulty server always returns a next-page cursor.
"""


def call(method: str, params: Mapping[str, object]) -> str:
    """Encode a JSON-RPC request."""
    message = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    return msgspec.json.encode(message).decode()


DISCOVER_HEADERS: Final = {
    "content-type": "application/json",
    "accept": "application/json, text/event-stream",
    "mcp-protocol-version": _VERSION,
    "mcp-method": "server/discover",
}
_CLIENT: Final[dict[str, object]] = {
    "io.modelcontextprotocol/protocolVersion": _VERSION,
    "io.modelcontextprotocol/clientCapabilities": {},
}
DISCOVER: Final = call("server/discover", {"_meta": _CLIENT})


class _Parameters(msgspec.Struct):
    name: str = ""
    meta: dict[str, Any] = msgspec.field(name="_meta", default_factory=dict[str, Any])


class _Tool(msgspec.Struct):
    name: str
    annotations: dict[str, Any] | None = None


class _ToolPage(msgspec.Struct, rename="camel"):
    tools: list[_Tool] = []
    next_cursor: str | None = None


class JsonRpc(msgspec.Struct):
    """The fields of a JSON-RPC message that Waypost uses."""

    id: int | str | None = None
    method: str = ""
    params: _Parameters = msgspec.field(default_factory=_Parameters)
    result: _ToolPage | None = None

    def failure(self, text: str) -> dict[str, object]:
        """Build a JSON-RPC error response to this message."""
        return {"jsonrpc": "2.0", "id": self.id, "error": {"code": -32000, "message": text}}


def message_in(body: bytes) -> JsonRpc:
    """Parse a JSON-RPC message. Return an empty message if the body cannot be parsed."""
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        return msgspec.json.decode(body, type=JsonRpc)
    return JsonRpc()


async def list_hints(
    message: JsonRpc,
    headers: Mapping[str, str],
    post: Callable[[dict[str, str], bytes], Awaitable[bytes]],
) -> dict[str, str] | None:
    """Fetch the server's tool list and classify each tool by its annotations.

    Args:
        message: The client's tool call. Its ``_meta`` parameter is reused for the list request.
        headers: The client's headers, which are reused so that the server sees the same client.
        post: A function that sends headers and a body, and returns the response body.

    Returns:
        A map from each tool name to the HTTP method with the same retry semantics (GET, PUT or
        POST), or None if the server does not return a tool list.
    """
    of_call = ("content-length", "mcp-name", "mcp-param-")
    sent = {name: value for name, value in headers.items() if not name.startswith(of_call)}
    sent["mcp-method"] = "tools/list"
    params: dict[str, object] = {"_meta": message.params.meta}
    methods: dict[str, str] = {}
    for _ in range(_PAGES_MAX):
        content = await post(sent, call("tools/list", params).encode())
        page = message_in([content, *EVENT.findall(content)][-1]).result
        if page is None:
            return None
        methods |= {tool.name: _method_like(tool) for tool in page.tools}
        if not page.next_cursor:
            break
        params["cursor"] = page.next_cursor
    return methods


def _method_like(tool: _Tool) -> str:
    hints = tool.annotations or {}
    if hints.get("readOnlyHint") is True:
        return "GET"
    return "PUT" if hints.get("idempotentHint") is True else "POST"
