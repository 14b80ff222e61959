"""The table of health checks, indexed by instance and by node.

An instance's *effective* health is the worst of its declared health and the results of its checks.
A silent check only makes the instance suspect, and counts as critical once it has been evicted.
"""

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.health_checks import (
    CheckKey,
    CheckState,
    NodeName,
    agent_session,
    worst,
)
from waypost._server.catalog.tables.copy_on_write import overlay
from waypost._server.indexes import discard_from
from waypost.model import Health, InstanceId, InstanceKey, Revision, ServiceName, Silence

States = tuple[CheckState, ...]  # All checks of one instance or node, sorted by check id.


class CheckedInstance(msgspec.Struct, frozen=True, gc=False):
    """An instance's health checks, and the health that its provider or an operator declared.

    This entry exists only if the instance or its node has at least one check.
    """

    declared: Health
    why: str
    checks: States  # The instance's own checks. Those of its node are in `CheckTable.nodes`.
    node: NodeName = ""  # The node that the instance runs on. `CheckTable.put` sets this field.

    # Whether silent checks make the instance critical. The flag lasts until none is silent.
    is_evicted: bool = False


class CheckChanges(msgspec.Struct, gc=False):
    """What one log entry has done to the checks. The features read it from ``Applied.checks``."""

    # The instances and nodes whose own checks have changed.
    changed: dict[InstanceKey | NodeName, None] = {}

    # The nodes whose checks, or whose instances in the table, were written, even unchanged.
    nodes: dict[NodeName, None] = {}

    # The checks that have got a result (False) or were registered again (True), even unchanged.
    reported: dict[CheckKey, bool] = {}


class CheckTable:
    """All health checks, grouped by their instance or node.

    The values are immutable and reads never modify the table, so a shallow copy is a consistent
    snapshot.

    Invariants:

    - ``instances`` contains exactly the instances that have a check or whose node has a check.
    - Every node in ``nodes`` has at least one check.
    - ``revisions`` contains only services that have instances.
    - ``count`` is the total number of checks.
    """

    def __init__(self) -> None:
        self.instances: dict[InstanceKey, CheckedInstance] = {}
        self.nodes: dict[NodeName, States] = {}

        # The revision of the latest change to any check, including removals.
        self.revision: Revision = 0

        # For each service, the revision of the latest change to its checks or nodes.
        self.revisions: dict[ServiceName, Revision] = {}

        self.count = 0

        # A derived index of the instances that have a check with `has_timed_out`. The inner dicts
        # are sets whose values are always True, here and in `_by_check_id`.
        self.timed_out: dict[ServiceName, dict[InstanceId, bool]] = {}

        # A derived index from (node, check id) to the instances that have such a check.
        self._by_check_id: dict[tuple[NodeName, str], dict[InstanceKey, bool]] = {}

        # The changes of the current log entry. They are not part of the replicated state.
        self.changes = CheckChanges()

    def revision_of(self, service: ServiceName) -> Revision:
        """Return the revision of the latest change to a service's checks or nodes, or 0 if none."""
        return self.revisions.get(service, 0)

    def own(self, key: InstanceKey) -> States:
        """Return an instance's own checks, excluding those of its node."""
        checked = self.instances.get(key)
        return () if checked is None else checked.checks

    def has_failed(self, key: InstanceKey) -> bool:
        """Return the value of ``Record.has_failed_check`` for an instance."""
        return any(state.has_failed for state in self.own(key))

    def of_node(self, node: NodeName) -> States:
        """Return a node's checks, which apply to all instances on the node."""
        return self.nodes.get(node, ())

    def find(self, key: InstanceKey, node: NodeName, check_id: str) -> CheckState | None:
        """Find a check of the given node, or of the given instance if ``node`` is empty."""
        return find_state(self.nodes.get(node, ()) if node else self.own(key), check_id)

    def instances_with(self, node: NodeName, check_id: str) -> Iterable[InstanceKey]:
        """Return the instances on a node that have a check with this id (usually just one)."""
        return self._by_check_id.get((node, check_id), {})

    def overlaid(self) -> CheckTable:
        """Return a copy-on-write view of the table for the dry run of a transaction."""
        copy = CheckTable()
        copy.instances = overlay(self.instances)
        copy.nodes = overlay(self.nodes)
        copy.revisions = overlay(self.revisions)
        copy._by_check_id = overlay(self._by_check_id, overlay)
        copy.timed_out = overlay(self.timed_out, overlay)
        copy.revision = self.revision
        copy.count = self.count
        return copy

    def declare(
        self, key: InstanceKey, node: NodeName, health: Health, why: str
    ) -> tuple[Health, str]:
        """Store an instance's declared health, and return its effective health and reason."""
        if key not in self.instances and node not in self.nodes:  # No check applies.
            return health, why
        return self.put(key, node, CheckedInstance(health, why, self.own(key)))

    def put(self, key: InstanceKey, node: NodeName, checked: CheckedInstance) -> tuple[Health, str]:
        """Store an instance's declared health and checks. Return its effective health and reason.

        The entry is removed instead if neither the instance nor its node has a check.
        """
        node_checks = self.nodes.get(node, ()) if node else ()
        if not checked.checks and not node_checks:
            self.store(key, None)
            return checked.declared, checked.why

        states = (*checked.checks, *node_checks)
        not_silent = [state for state in states if not state.is_silent]
        has_silent_check = len(not_silent) < len(states)

        # An eviction lasts for as long as any check is silent.
        before = self.instances.get(key)
        was_evicted = checked.is_evicted or (before is not None and before.is_evicted)
        is_evicted = was_evicted and has_silent_check
        self.store(key, replace(checked, node=node, is_evicted=is_evicted))

        counted = states if is_evicted else not_silent
        return worst(checked.declared, checked.why, counted)

    def silence_of(self, key: InstanceKey) -> Silence | None:
        """Return why an instance is suspect, or None if no check is silent or it was evicted."""
        checked = self.instances.get(key)
        if checked is None or checked.is_evicted:
            return None

        # Look at the node's checks first. If the node's agent is silent, that is also the likely
        # reason why the instance's own checks are silent.
        for state in (*self.of_node(checked.node), *checked.checks):
            if state.is_silent:
                return self._silence_from(state, checked.node)
        return None

    def _silence_from(self, state: CheckState, node: NodeName) -> Silence:
        """Return the silence that one silent check reports for an instance on ``node``."""
        check = state.check
        # A check turns silent one TTL, or one interval and probe timeout, after it was last heard.
        lease_ms = check.ttl_ms or (check.interval_ms + check.probe_timeout_ms)
        heard_ms = state.since_ms - lease_ms

        is_instance_ttl = check.kind == "ttl" and not state.node
        if is_instance_ttl and (session := agent_session(self.of_node(node))):
            # The provider renews this check through the node's agent, which it cannot do while the
            # agent is away. Count the silence from the agent's return at the earliest.
            heard_ms = max(heard_ms, session.since_ms)

        if state.has_timed_out:
            return Silence("timeout", heard_ms, lease_ms)
        return Silence("ttl" if is_instance_ttl else "check", heard_ms, lease_ms)

    def store(self, key: InstanceKey, checked: CheckedInstance | None) -> None:
        """Replace an instance's entry, or remove it if ``checked`` is None.

        This method only updates the indexes. Use ``put`` to also compute the instance's health.
        """
        before = self.instances.get(key)
        old_states = () if before is None else before.checks
        new_states = () if checked is None else checked.checks
        if new_states != old_states:
            self.changes.changed[key] = None

        if before is not None:  # Take the old entry out of the count and the indexes.
            self.changes.nodes[before.node] = None
            self.count -= len(before.checks)
            discard_from(self.timed_out, *key)
            for index_key in _index_keys(before):
                discard_from(self._by_check_id, index_key, key)

        if checked is not None:
            self.changes.nodes[checked.node] = None
            self.instances[key] = checked
            self.count += len(checked.checks)
            if any(state.has_timed_out for state in checked.checks):
                service, instance_id = key
                self.timed_out.setdefault(service, {})[instance_id] = True
            for index_key in _index_keys(checked):
                self._by_check_id.setdefault(index_key, {})[key] = True
        elif before is not None:
            del self.instances[key]

    def put_of_node(self, node: NodeName, states: States) -> None:
        """Replace a node's checks. The caller must then update each instance on the node."""
        self.changes.changed[node] = None
        self.changes.nodes[node] = None
        self.count += len(states) - len(self.of_node(node))
        if states:
            self.nodes[node] = states
        else:
            self.nodes.pop(node, None)


def _index_keys(checked: CheckedInstance) -> list[tuple[NodeName, str]]:
    """Return the keys under which the index ``_by_check_id`` lists an instance."""
    if not checked.node:
        return []
    return [(checked.node, state.check.id) for state in checked.checks]


def find_state(states: States, check_id: str) -> CheckState | None:
    return next((state for state in states if state.check.id == check_id), None)
