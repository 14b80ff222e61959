"""The three APIs for agents, which share one directory."""

from waypost._server.api.agents.app import DirectoryDoor
from waypost._server.api.agents.ard_api import ArdDoor
from waypost._server.api.agents.directory import AgentDirectory
from waypost._server.api.agents.gateway import CardsDoor
from waypost._server.api.agents.mcp_registry_api import McpRegistryDoor
from waypost._server.registry.views.interface import ReadView


def agents_doors(reads: ReadView, domain: str) -> dict[str, DirectoryDoor]:
    """The doors by the first segment of their paths."""
    directory = AgentDirectory(reads, domain or "waypost.internal")
    doors = (
        McpRegistryDoor(reads, directory),
        ArdDoor(reads, directory),
        CardsDoor(reads, directory),
    )
    return {path.split("/")[1]: door for door in doors for path in door.router.resources}
