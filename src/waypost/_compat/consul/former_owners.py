"""Remember the owners of the instances that Nomad has removed, and of the ids of its checks.

Nomad may register such an instance again without its job's token (see ``nomad``).
Every node learns the owners from the log, so the two requests need not reach the same node.

Any tenant can copy the id of a job's check. If no trust rule shows which instance is from Nomad,
the first one to use the id counts as the original. The id depends on the allocation's id, so Nomad
never uses it for another instance.
"""

import re
from itertools import islice
from typing import Final

from waypost._protocol.health_checks import NodeName
from waypost._protocol.native.commands import PutCheck
from waypost._server.catalog.state import Applied
from waypost._server.registry.node import Node
from waypost.model import InstanceKey, Revision

OWNERS_MAX: Final = 10_000
"""The number of instances to remember, which take about 3 MB."""
RETAINED_S: Final = 600
"""How long to remember an instance. Nomad needs milliseconds, but an outage can intervene."""
CHECKS_MAX: Final = 20_000
"""The number of check ids above which those of removed checks are forgotten. They take 10 MB."""
_NOMAD_CHECK: Final = re.compile(r"_nomad-check-[0-9a-f]{1,64}")


class FormerOwners:
    """The owners of the instances that an identity with a ``nomad`` grant has recently removed."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._owners: dict[InstanceKey, tuple[str, int]] = {}
        """The owner of each instance and the time at which it is forgotten, oldest first."""
        self._checks: dict[tuple[NodeName, str], InstanceKey] = {}
        """The first instance that had each check id on a machine."""
        node.observers.on_applied.append(self._applied)
        node.on_tick.append(self._expire)

    def owner_of(self, key: InstanceKey) -> str:
        """Return the present or former owner of an instance, or "" if neither is known."""
        former_owner, _ = self._owners.get(key, ("", 0))
        return self._node.catalog.owners.owner_of(key) or former_owner

    def first_with_check(self, machine: NodeName, check_id: str) -> InstanceKey | None:
        """Return the first instance that had the id of a Nomad check, or None if it is unknown."""
        return self._checks.get((machine, check_id))

    def _note_check(self, command: PutCheck) -> None:
        catalog = self._node.catalog
        key = (command.service, command.id)
        record = catalog.find(command.service, command.id)
        if record is None:
            return
        place = record.instance.node, command.check.id
        if place in self._checks:
            return

        # After a restart of this node, several instances may have the id, and any may be a copy.
        is_only_owner = list(islice(catalog.checks.owners(*place), 2)) == [key]
        if is_only_owner:
            self._checks[place] = key

        if len(self._checks) > CHECKS_MAX:
            self._review_oldest_checks()

    def _review_oldest_checks(self) -> None:
        """Forget the two oldest ids, or move them to the end if their checks still exist.

        Reviewing two ids for each new one keeps the table in proportion to the catalog.
        """
        for machine, check_id in list(islice(self._checks, 2)):
            first = self._checks.pop((machine, check_id))
            states = self._node.catalog.checks.own(first)
            if any(state.check.id == check_id for state in states):
                self._checks[machine, check_id] = first

    def _applied(self, _: Revision, applied: Applied) -> None:
        if applied.rechecked:
            for _actor, commands, _outcomes in applied.attributed:
                for command in commands:
                    if isinstance(command, PutCheck) and _NOMAD_CHECK.fullmatch(command.check.id):
                        self._note_check(command)

        for key, owner in applied.removed_by_nomad:
            self._owners.pop(key, None)
            self._owners[key] = owner, self._node.clock() + RETAINED_S * 1_000_000_000
            if len(self._owners) > OWNERS_MAX:
                del self._owners[next(iter(self._owners))]

    def _expire(self) -> None:
        while self._owners:
            key, (_, until_ns) = next(iter(self._owners.items()))
            if until_ns > self._node.clock():
                return
            del self._owners[key]
