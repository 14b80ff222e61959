"""The MCP server, which also notes what it receives, and has a second entry for itself alone."""

import os
from typing import Any

from shop import tools

import waypost


async def noting(scope: Any, receive: Any, send: Any) -> None:
    def note(file: str, line: bytes) -> None:
        with open(file, "ab") as notes:
            notes.write(line + b"\n")

    async def noted() -> Any:
        message = await receive()
        if message.get("body"):
            note("bodies", order)
        return message

    order = dict(scope.get("headers", ())).get(b"x-order")
    if order:
        note("heads", order)
    await tools.app(scope, noted if order else receive, send)


own = tools.described | {"name": f"com.example/only-{os.environ['PORT']}"}
app = waypost.asgi.registered(noting, "only", mcp=own)
