"""The three APIs for agents, which share one directory."""

from waypost.doors.agents.ard_api import ArdDoor
from waypost.doors.agents.directory import AgentDirectory
from waypost.doors.agents.directory_door import DirectoryDoor
from waypost.doors.agents.gateway import GatewayDoor
from waypost.doors.agents.mcp_registry_api import McpRegistryDoor
from waypost.registry.verbs import NodeRegistry
from waypost.transport.dialer import Dialer


def agents_doors(registry: NodeRegistry, dialer: Dialer, domain: str) -> dict[str, DirectoryDoor]:
    """The doors by the first segment of their paths."""
    directory = AgentDirectory(registry, domain or "waypost.internal")
    doors = (
        McpRegistryDoor(registry, directory),
        ArdDoor(registry, directory),
        GatewayDoor(registry, directory, dialer),
    )
    return {path.split("/")[1]: door for door in doors for path in door.router.resources}
