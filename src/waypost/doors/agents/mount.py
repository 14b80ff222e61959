"""The three APIs for agents, which share one directory."""

from waypost.doors.agents.ard_api import ArdDoor
from waypost.doors.agents.directory import AgentDirectory
from waypost.doors.agents.directory_door import DirectoryDoor
from waypost.doors.agents.gateway import CardsDoor
from waypost.doors.agents.mcp_registry_api import McpRegistryDoor
from waypost.registry.verbs import NodeRegistry


def agents_doors(registry: NodeRegistry, domain: str) -> dict[str, DirectoryDoor]:
    """The doors by the first segment of their paths."""
    directory = AgentDirectory(registry, domain or "waypost.internal")
    doors = (
        McpRegistryDoor(registry, directory),
        ArdDoor(registry, directory),
        CardsDoor(registry, directory),
    )
    return {path.split("/")[1]: door for door in doors for path in door.router.resources}
