"""The table of health checks, indexed by instance and by node."""

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from waypost._protocol.health_checks import CheckKey, CheckState, NodeName, worst
from waypost._server.catalog.overlay import overlay
from waypost.model import Health, InstanceKey, Revision, ServiceName

States = tuple[CheckState, ...]
"""All checks of one owner, by id."""


class CheckedInstance(msgspec.Struct, frozen=True, gc=False):
    """An instance that checks count for."""

    declared: Health
    why: str
    checks: States
    """Its own; those of its node stand there."""
    node: NodeName = ""
    """The node that it is on; the table fills it in."""


class CheckTable:
    """All checks, by owner.

    Values are immutable, and a table is never changed by a reader: a shallow copy is a snapshot.

    Invariants: ``instances`` has exactly the instances with a check of their own or of their node;
    an owner in ``nodes`` has one check at least; ``revisions`` names only services that have an
    instance; ``count`` is that of all checks.
    """

    __slots__ = (
        "_owners",
        "_reported",
        "_reported_at",
        "changed",
        "count",
        "instances",
        "nodes",
        "revision",
        "revisions",
    )

    def __init__(self) -> None:
        self.instances: dict[InstanceKey, CheckedInstance] = {}
        self.nodes: dict[NodeName, States] = {}
        self.revision: Revision = 0
        """Of the latest change of any check, one that is gone included."""
        self.revisions: dict[ServiceName, Revision] = {}
        """Of the latest change of a check, or of a node, that counts for the service."""
        self.count = 0
        self.changed: dict[InstanceKey | NodeName, None] | None = None
        """Whose checks have changed, once somebody asks for that by putting a dict here."""
        self._owners: dict[tuple[NodeName, str], dict[InstanceKey, bool]] = {}
        """The instances on a node that have a check with an id.  An index, and no state."""
        self._reported: dict[CheckKey, bool] = {}
        self._reported_at: Revision = 0

    def reported_at(self, revision: Revision) -> dict[CheckKey, bool]:
        """Of which checks the entry of that revision, the latest one, spoke; no part of the state.

        True stands for one that was there, and was given again.
        """
        if self._reported_at != revision:
            self._reported, self._reported_at = {}, revision
        return self._reported

    def revision_of(self, service: ServiceName) -> Revision:
        """Return when a service's checks or nodes last changed, or 0 if they never did."""
        return self.revisions.get(service, 0)

    def own(self, key: InstanceKey) -> States:
        """Tell the checks of an instance itself."""
        held = self.instances.get(key)
        return () if held is None else held.checks

    def of_node(self, node: NodeName) -> States:
        """Tell the checks that count for all instances on a node."""
        return self.nodes.get(node, ())

    def find(self, key: InstanceKey, node: NodeName, check_id: str) -> CheckState | None:
        """Look a check up, of a node if one is named, or else of an instance."""
        return find_state(self.nodes.get(node, ()) if node else self.own(key), check_id)

    def owners(self, node: NodeName, check_id: str) -> Iterable[InstanceKey]:
        """The instances on a node that have a check with this id: one, as a rule."""
        return self._owners.get((node, check_id), {})

    def overlaid(self) -> "CheckTable":
        copy = CheckTable()
        copy.instances, copy.nodes = overlay(self.instances), overlay(self.nodes)
        copy.revisions, copy._owners = overlay(self.revisions), overlay(self._owners, overlay)
        copy.revision, copy.count = self.revision, self.count
        return copy

    def declare(
        self, key: InstanceKey, node: NodeName, health: Health, why: str
    ) -> tuple[Health, str]:
        """Take what an instance on a node declares; tell how it is with all its checks."""
        if key not in self.instances and node not in self.nodes:
            return health, why
        return self.put(key, node, CheckedInstance(health, why, self.own(key)))

    def put(self, key: InstanceKey, node: NodeName, checked: CheckedInstance) -> tuple[Health, str]:
        """Take what an instance declares, and its own checks; tell how it is with all of them."""
        of_node = self.nodes.get(node, ()) if node else ()
        if not checked.checks and not of_node:
            self.store(key, None)
            return checked.declared, checked.why
        self.store(key, replace(checked, node=node))
        return worst(checked.declared, checked.why, (*checked.checks, *of_node))

    def store(self, key: InstanceKey, checked: CheckedInstance | None) -> None:
        """Replace what is kept of an instance, or forget it."""
        if self.changed is not None and self.own(key) != (checked.checks if checked else ()):
            self.changed[key] = None
        before = self.instances.get(key)
        if before is not None:
            self.count -= len(before.checks)
            for place in _places(before):
                del self._owners[place][key]
                if not self._owners[place]:
                    del self._owners[place]
        if checked is not None:
            self.instances[key] = checked
            self.count += len(checked.checks)
            for place in _places(checked):
                self._owners.setdefault(place, {})[key] = True
        elif before is not None:
            del self.instances[key]

    def put_of_node(self, node: NodeName, states: States) -> None:
        """Give a node these checks; then call ``declare`` for each instance on it."""
        if self.changed is not None:
            self.changed[node] = None
        self.count += len(states) - len(self.of_node(node))
        if states:
            self.nodes[node] = states
        else:
            self.nodes.pop(node, None)


def _places(checked: CheckedInstance) -> list[tuple[NodeName, str]]:
    return [(checked.node, state.check.id) for state in checked.checks] if checked.node else []


def find_state(states: States, check_id: str) -> CheckState | None:
    return next((state for state in states if state.check.id == check_id), None)
