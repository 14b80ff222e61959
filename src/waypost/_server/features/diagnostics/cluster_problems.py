"""Select the problems that a reader may see on a node, and merge the lists of all nodes.

Each node selects its own problems for the reader, because one message can name many services.
"""

from collections import defaultdict
from collections.abc import Iterable
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.access.identities import Grants, Identity
from waypost._base.protocol.native.applications import environment_of, namespaces_of
from waypost._base.protocol.problems import NodeProblem
from waypost._server.features.diagnostics.visibility import is_in_namespace
from waypost._server.registry.node import Node
from waypost._server.registry.operations.status import visible_problems
from waypost._server.runtime.problems import affected_by, by_severity, listed

# The subject of these kinds begins with an application's name, or is "machine NAME".
_OF_APPLICATIONS: Final = ("ReplicaMissing", "ReplicaUnrecorded", "ProgramStopped", "MountLost")
# These kinds are about the node that reports them, and every reader may see them.
OF_NODE: Final = (
    "SlowDisk",
    "DiskLow",
    "DiskFull",
    "SnapshotFailing",
    "AuditLogFailing",
    "EtcdFailing",
    "FewFilesLeft",
    "ChecksBehind",
    "ComponentDown",
    "BackupOverdue",
    "NotificationsFailing",
)
# These kinds name the clients of the node that reports them.
_OF_OWN_CLIENTS: Final = ("CredentialEnding", "InsecureAccess", "DnsRefused", "LoginFailing")


class Reader(msgspec.Struct, frozen=True):
    """The client for which a node selects its problems."""

    grants: Grants

    # The namespace that the client has chosen: "/" for the names without one, or "" for all.
    namespace: str

    def problems_on(self, node: Node) -> list[NodeProblem]:
        """Return those of a node's problems that the reader may see.

        The problems of the registry, of machines and of logins concern every namespace.
        """

        def is_chosen(problem: NodeProblem) -> bool:
            if problem.kind not in _OF_APPLICATIONS or problem.subject.startswith("machine "):
                return True
            application = problem.subject.partition(" ")[0]
            stored = node.catalog.applications.get(application)
            own = namespaces_of(stored.record) if stored else {environment_of(application)}
            return not self.namespace or self.namespace.removeprefix("/") in own

        identity = Identity("", self.grants, generation=0)
        problems = visible_problems(node, identity, partial(is_in_namespace, self.namespace))
        return list(filter(is_chosen, problems))


def merged(own: str, by_node: dict[str, list[NodeProblem]]) -> list[NodeProblem]:
    """Return each problem once, with the nodes that report it. ``own`` is the responding node."""
    groups = defaultdict[tuple[str, str], dict[str, list[NodeProblem]]](dict)
    for node in sorted(by_node, key=lambda name: (name != own, name)):
        for problem in by_node[node]:
            # For the responding node's readers, another node that is not ready is only an error.
            is_remote_critical = node != own and problem.severity == "critical"
            shown = replace(problem, severity="error") if is_remote_critical else problem
            groups[problem.kind, _distinction(problem)].setdefault(node, []).append(shown)

    problems = list[NodeProblem]()
    for group in groups.values():
        nodes = tuple(sorted(group))
        # The nodes word a problem differently. Use the first one that takes it most seriously.
        failing = [node for node, found in group.items() if found[0].is_failure]
        speaker = failing[0] if failing else next(iter(group))
        for problem in group[speaker]:
            is_of_several = len(nodes) > 1 and problem.kind in OF_NODE + _OF_OWN_CLIENTS
            is_named = is_of_several or own not in nodes
            message = f"On {listed(nodes)}: {problem.message}" if is_named else problem.message
            problems.append(replace(problem, message=message, nodes=nodes))
    return by_severity(problems)


def with_silent(problems: list[NodeProblem], silent: Iterable[str]) -> list[NodeProblem]:
    """Add a warning for each node that has not sent its problems, unless it is known to be down."""
    down = {affected_by(problem) for problem in problems if problem.kind == "MemberDown"}
    message = "Node {} did not respond, so its problems are missing here. Check that it is running."
    return problems + [
        NodeProblem("MemberDown", "warning", message.format(name), name)
        for name in silent
        if name not in down
    ]


def _distinction(problem: NodeProblem) -> str:
    """Return a text that is equal for two reports of one kind if they are the same problem."""
    if problem.kind in OF_NODE + _OF_OWN_CLIENTS:
        return problem.message
    if problem.kind == "ClockSkew":  # The node with the wrong clock blames all others.
        return ""
    return affected_by(problem)
