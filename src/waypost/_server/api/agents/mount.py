"""Create the three agent discovery APIs, which share one directory."""

from waypost._server.api.agents.app import DirectoryApi
from waypost._server.api.agents.ard_api import ArdApi
from waypost._server.api.agents.cards_api import CardsApi
from waypost._server.api.agents.directory import AgentDirectory
from waypost._server.api.agents.mcp_registry_api import McpRegistryApi
from waypost._server.registry.views.interface import ReadView


def agents_apis(reads: ReadView, domain: str) -> dict[str, DirectoryApi]:
    """Return the APIs, keyed by the first path segment of their routes."""
    directory = AgentDirectory(reads, domain or "waypost.internal")
    apis = (
        McpRegistryApi(reads, directory),
        ArdApi(reads, directory),
        CardsApi(reads, directory),
    )
    return {path.split("/")[1]: api for api in apis for path in api.router.resources}
