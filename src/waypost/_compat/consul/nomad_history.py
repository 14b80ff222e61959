"""Remember two facts about the services of Nomad's jobs that the catalog does not keep.

The rules in the ``nomad`` module need both. Every server learns them from the log, so Nomad's
requests need not all reach the same server.
"""

import re
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from waypost._base.protocol.health_checks import NodeName
from waypost._base.protocol.native.commands import PutCheck
from waypost._server.catalog.state import Applied
from waypost._server.registry.node import Node
from waypost.model import InstanceKey, Revision

OWNERS_MAX: Final = 10_000  # The number of instances to remember, which take about 3 MB.

# How long to remember an instance. Nomad needs milliseconds, but an outage can intervene.
RETAINED_S: Final = 600

# The number of check ids above which those of removed checks are forgotten. They take 10 MB.
CHECKS_MAX: Final = 20_000

_NOMAD_CHECK: Final = re.compile(r"_nomad-check-[0-9a-f]{1,64}")


class NomadHistory:
    """Observes the log entries that a server applies, and keeps the two tables current."""

    def __init__(self, node: Node) -> None:
        self.former_owners = FormerOwners(node)
        self.check_ids = CheckIds(node)
        node.observers.on_applied.append(self._on_applied)
        node.on_second.append(self.former_owners.expire)

    def _on_applied(self, _: Revision, applied: Applied) -> None:
        if applied.rechecked:  # Most entries change no check, and need not be searched.
            for command in _nomad_check_registrations(applied):
                self.check_ids.record_use(command)

        for key, owner in applied.removed_by_nomad:
            self.former_owners.remember(key, owner)


def _nomad_check_registrations(applied: Applied) -> Iterator[PutCheck]:
    """Yield the commands in a log entry that register a check with an id in Nomad's format."""
    # ``attributed`` has the commands that were written on behalf of an identity.
    for _actor, commands, _outcomes in applied.attributed:
        for command in commands:
            if isinstance(command, PutCheck) and _NOMAD_CHECK.fullmatch(command.check.id):
                yield command


class _FormerOwner(NamedTuple):
    identity: str
    expires_at_ns: int


class FormerOwners:
    """The identities that owned the instances which Nomad has recently removed.

    When a task restarts, Nomad removes its service and registers it again without the job's token.
    This table tells which job the new registration belongs to.
    """

    def __init__(self, node: Node) -> None:
        self._node = node

        # The owner of each removed instance, oldest removal first.
        self._owners: dict[InstanceKey, _FormerOwner] = {}

    def owner_of(self, key: InstanceKey) -> str:
        """Return the present or former owner of an instance, or "" if neither is known."""
        if present := self._node.catalog.owners.owner_of(key):
            return present
        former = self._owners.get(key)
        return "" if former is None else former.identity

    def remember(self, key: InstanceKey, owner: str) -> None:
        """Record the owner of a removed instance. If the table is full, forget the oldest."""
        self._owners.pop(key, None)  # The new entry must come last.
        self._owners[key] = _FormerOwner(owner, self._node.clock() + RETAINED_S * 1_000_000_000)
        if len(self._owners) > OWNERS_MAX:
            del self._owners[next(iter(self._owners))]

    def expire(self) -> None:
        while self._owners:
            key, oldest = next(iter(self._owners.items()))
            if oldest.expires_at_ns > self._node.clock():
                return
            del self._owners[key]


class CheckIds:
    """The instance that was the first to use each of Nomad's check ids on a machine.

    Another tenant on the machine could register a failing check with the id of a job's check, so
    that Nomad restarts the job's task. Such a copy normally comes later than the job's check, and
    Nomad never reuses an id for another instance. The first user is thus likely to be the job.
    """

    def __init__(self, node: Node) -> None:
        self._node = node

        # The first instance that used each check id, by machine and check id, oldest first.
        self._first_users: dict[tuple[NodeName, str], InstanceKey] = {}

    def first_user(self, machine: NodeName, check_id: str) -> InstanceKey | None:
        """Return the first instance that had the id of a Nomad check, or None if it is unknown."""
        return self._first_users.get((machine, check_id))

    def record_use(self, command: PutCheck) -> None:
        """Record the instance of an applied command if it is the first user of the check id."""
        catalog = self._node.catalog
        record = catalog.find(command.service, command.id)
        if record is None:
            return
        machine = record.instance.node
        check_id = command.check.id
        if (machine, check_id) in self._first_users:
            return

        # After a restart of this server, several instances may already use the id. Any of them may
        # be a copy, so record nothing in that case. Two users are enough to tell.
        user = command.service, command.id
        current_users = list(islice(catalog.checks.instances_with(machine, check_id), 2))
        is_only_user = current_users == [user]
        if is_only_user:
            self._first_users[machine, check_id] = user

        if len(self._first_users) > CHECKS_MAX:
            self._review_oldest()

    def _review_oldest(self) -> None:
        """Forget the two oldest ids, or move them to the end if their checks still exist.

        Reviewing two ids for each new one keeps the table in proportion to the catalog.
        """
        for machine, check_id in list(islice(self._first_users, 2)):
            user = self._first_users.pop((machine, check_id))
            states = self._node.catalog.checks.own(user)
            if any(state.check.id == check_id for state in states):
                self._first_users[machine, check_id] = user
