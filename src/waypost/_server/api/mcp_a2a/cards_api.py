"""Serve the server card of each MCP server and the agent card of each A2A agent."""

from waypost._protocol.mcp_a2a.descriptions import DescriptionKind
from waypost._server.api.http_server.app import Handler, Response
from waypost._server.api.http_server.errors import UnknownRoute
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.router import Route, Router, with_heads
from waypost._server.api.mcp_a2a.app import DirectoryApi, document
from waypost._server.api.mcp_a2a.cards import SERVER_CARD, agent_card, server_card
from waypost._server.api.mcp_a2a.directory import Directory
from waypost._server.api.mcp_a2a.listings import Listing
from waypost._server.api.mcp_a2a.mcp_registry_api import NAME_PATTERN
from waypost._server.registry.namespaces import full_name
from waypost._server.registry.views.interface import ReadView
from waypost.model import dotted_name


class CardsApi(DirectoryApi):
    """The card endpoints under ``/mcp`` and ``/a2a``."""

    def __init__(self, reads: ReadView, directory: Directory) -> None:
        routes: list[Route[Handler]] = [
            Route("GET", "/mcp/{name}/server-card", CardsApi._server_card),
            Route("GET", "/mcp/{name}/versions/{version}/server-card", CardsApi._server_card),
            Route("GET", "/a2a/{agent}/.well-known/agent-card.json", CardsApi._agent_card),
        ]
        super().__init__(Router(with_heads(routes), {"name": NAME_PATTERN}), reads, directory)

    def unknown_route(self, path: str) -> UnknownRoute:
        return UnknownRoute(
            f"{path[:200]!r} is not a card, and the registry does not forward calls. Call a URL "
            "from /v0.1/servers (MCP) or /a2a/SERVICE/.well-known/agent-card.json (A2A)."
        )

    def error_body(self, status: int, message: str) -> object:  # noqa: ARG002
        """Format the error as a JSON-RPC error.

        An MCP or A2A SDK that sends a call to the registry by mistake can then display the message.
        """
        return {"jsonrpc": "2.0", "id": None, "error": {"code": -32000, "message": message}}

    async def _server_card(self, request: Request, name: str, version: str = "latest") -> Response:
        listing = await self._find(request, "mcp", name, version)
        return document(request, server_card(listing), SERVER_CARD)

    async def _agent_card(self, request: Request, agent: str) -> Response:
        name = dotted_name(full_name(agent.lower(), request.namespace))
        return document(request, agent_card(await self._find(request, "a2a", name, "latest")))

    async def _find(
        self, request: Request, protocol: DescriptionKind, name: str, version: str
    ) -> Listing:
        await self.directory.catch_up()
        shows = self.reads.catalog.shows
        for listing in self.directory.versions(protocol, name, shows, request.namespace):
            if listing.is_listed and version in ("latest", listing.key.version):
                return listing
        raise UnknownRoute(f"{name[:200]!r} has no live replica. Check the name and its health.")
