"""The JSON-RPC requests and MCP headers that health checks send.

Source: https://modelcontextprotocol.io/specification/2026-07-28
"""

from collections.abc import Mapping
from typing import Final

import msgspec

SESSION_HEADER: Final = "mcp-session-id"
_VERSION: Final = "2026-07-28"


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
