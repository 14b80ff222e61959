"""An example MCP server built with the official SDK."""

import asyncio
import os
from typing import Annotated

from mcp.server import MCPServer
from mcp.server.mcpserver import Elicit, Resolve
from mcp.types import ToolAnnotations
from pydantic import BaseModel
from shop import status_for

import waypost

server = MCPServer("orders", log_level="WARNING")


@server.tool(annotations=ToolAnnotations(read_only_hint=True))
async def look() -> str:
    await asyncio.sleep(0.2)  # The simulated latency.
    return os.environ["PORT"]


@server.tool()
async def buy(what: str) -> str:
    status_for(what.encode())
    return await look()


class Confirmation(BaseModel):
    yes: bool


def confirm() -> Elicit[Confirmation]:
    return Elicit("Are you sure?", Confirmation)


@server.tool()
def cancel(confirmation: Annotated[Confirmation, Resolve(confirm)]) -> str:
    return os.environ["PORT"] if confirmation.yes else ""


described = {"name": "com.example/orders", "description": "Orders", "version": "1.0.0"}
app = server.streamable_http_app(stateless_http="STATELESS" in os.environ)
app = waypost.asgi.registered(app, "orders", mcp=described)
