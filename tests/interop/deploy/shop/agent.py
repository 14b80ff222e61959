"""An example agent built with the official A2A SDK."""

import os
from typing import Any

from a2a.helpers import new_text_message
from a2a.server.agent_execution import AgentExecutor
from a2a.server.request_handlers import DefaultRequestHandler
from a2a.server.routes import create_agent_card_routes, create_jsonrpc_routes
from a2a.server.tasks import InMemoryTaskStore
from a2a.types import AgentCard
from google.protobuf.json_format import ParseDict
from starlette.applications import Starlette

import waypost


class PortReporter(AgentExecutor):
    async def execute(self, context: Any, event_queue: Any) -> None:
        await event_queue.enqueue_event(new_text_message(os.environ["PORT"]))

    async def cancel(self, context: Any, event_queue: Any) -> None:
        return


interface = {"url": "http://orders/a2a", "protocolBinding": "JSONRPC", "protocolVersion": "1.0"}
described = {
    "name": "Orders",
    "description": "Returns its port",
    "version": "1",
    "capabilities": {"streaming": True},
    "supportedInterfaces": [interface],
}
card = ParseDict(described, AgentCard())
handler = DefaultRequestHandler(PortReporter(), InMemoryTaskStore(), card)
app = Starlette(routes=[*create_agent_card_routes(card), *create_jsonrpc_routes(handler, "/a2a")])
app = waypost.asgi.registered(app, "orders")
