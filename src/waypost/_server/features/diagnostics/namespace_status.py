"""Limit the problems in a node's status to those that concern one namespace."""

from functools import partial
from typing import Final

from msgspec.structs import replace

from waypost._protocol.native.applications import environment_of
from waypost._protocol.native.wire import NodeStatus
from waypost._protocol.problems import NodeProblem
from waypost._server.features.diagnostics.placements import namespaces_of
from waypost._server.features.diagnostics.visibility import is_in_namespace
from waypost._server.registry.operations.services import NodeRegistry

_OF_APPLICATIONS: Final = ("ReplicaMissing", "ReplicaUnrecorded", "ProgramStopped", "MountLost")
"""The kinds of problem whose subject begins with an application's name, or is "machine NAME"."""


def status_in(registry: NodeRegistry, namespace: str) -> NodeStatus:
    """Return the node's status without the problems of other namespaces.

    The problems of the registry, of machines and of logins concern every namespace. ``namespace``
    is "/" for the names without one, or "" for all.
    """
    if not namespace:
        return registry.status()

    def is_shown(problem: NodeProblem) -> bool:
        if problem.kind not in _OF_APPLICATIONS or problem.subject.startswith("machine "):
            return True
        application = problem.subject.partition(" ")[0]
        stored = registry.node.catalog.applications.get(application)
        own = namespaces_of(stored.record) if stored else {environment_of(application)}
        return namespace.removeprefix("/") in own

    # One problem can summarize many services, so they are selected before it is worded.
    status = registry.status(among=partial(is_in_namespace, namespace))
    return replace(status, problems=list(filter(is_shown, status.problems)))
