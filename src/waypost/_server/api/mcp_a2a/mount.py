"""Create the MCP and A2A discovery APIs, which share one directory."""

from waypost._server.api.mcp_a2a.app import DirectoryApi
from waypost._server.api.mcp_a2a.cards_api import CardsApi
from waypost._server.api.mcp_a2a.directory import Directory
from waypost._server.api.mcp_a2a.mcp_registry_api import McpRegistryApi
from waypost._server.registry.views.interface import ReadView


def directory_apis(reads: ReadView) -> dict[str, DirectoryApi]:
    """Return the APIs, keyed by the first path segment of their routes."""
    directory = Directory(reads)
    apis = McpRegistryApi(reads, directory), CardsApi(reads, directory)
    return {path.split("/")[1]: api for api in apis for path in api.router.resources}
