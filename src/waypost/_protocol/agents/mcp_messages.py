"""The little of MCP's JSON-RPC that a balancer reads and writes.  Pure.

Source: https://modelcontextprotocol.io/specification/2026-07-28
"""

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

SESSION_HEADER: Final = "mcp-session-id"
SESSION_GONE: Final = "Session not found: its replica is gone; connect again"
READS: Final = re.compile(
    r"(tools|prompts|resources|resources/templates|tasks)/(list|read|get)|server/discover"
    r"|completion/complete|initialize|ping|notifications/initialized"
)
"""The methods that may be repeated at another replica."""
EVENT: Final = re.compile(rb"^data: ?(\{.*)\n", re.MULTILINE)
"""A message in an event stream."""
_VERSION: Final = "2026-07-28"
_PAGES_MAX: Final = 20


def call(method: str, params: Mapping[str, object]) -> str:
    """Encode a request."""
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
    """What is read here of a message."""

    id: int | str | None = None
    method: str = ""
    params: _Parameters = msgspec.field(default_factory=_Parameters)
    result: _ToolPage | None = None

    def failure(self, text: str) -> dict[str, object]:
        """The error that answers it."""
        return {"jsonrpc": "2.0", "id": self.id, "error": {"code": -32000, "message": text}}


def message_in(body: bytes) -> JsonRpc:
    """Read a message; an empty one stands for what is not understood."""
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        return msgspec.json.decode(body, type=JsonRpc)
    return JsonRpc()


async def list_hints(
    message: JsonRpc,
    headers: Mapping[str, str],
    post: Callable[[dict[str, str], bytes], Awaitable[bytes]],
) -> dict[str, str] | None:
    """List the tools as the client that has sent this call; None if the server does not tell.

    Returns for each tool the method of HTTP that its hints make it like: GET, PUT or POST.
    ``post`` sends headers and a body, and returns the body of the answer.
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
