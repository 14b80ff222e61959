"""An example MCP server built with the official SDK. It keeps sessions for legacy clients."""

import os

from mcp.server import MCPServer
from mcp.server.transport_security import TransportSecuritySettings

import waypost

server = MCPServer("orders", log_level="WARNING")


@server.tool()
def look() -> str:
    return os.environ["PORT"]


described = {"name": "com.example/orders", "description": "Orders", "version": "1.0.0"}
security = TransportSecuritySettings(allowed_hosts=["orders.waypost", "127.0.0.1:*"])
app = server.streamable_http_app(transport_security=security)
app = waypost.asgi.registered(app, "orders", mcp=described)
