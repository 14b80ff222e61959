"""An example FastMCP server whose background tasks are stored in the memory of each replica."""

import asyncio
import os
from pathlib import Path

from fastmcp import FastMCP
from fastmcp_tasks import TasksExtension

import waypost

server = FastMCP("orders")
server.add_extension(TasksExtension())


@server.tool(task=True)
async def pack() -> int:
    while not await asyncio.to_thread(Path("packed").exists):
        await asyncio.sleep(0.05)
    return int(os.environ["PORT"])


described = {"name": "com.example/orders", "description": "Orders", "version": "1.0.0"}
app = waypost.asgi.registered(server.http_app(), "orders", mcp=described)
