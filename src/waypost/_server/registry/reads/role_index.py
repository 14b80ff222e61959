"""Track the roles of local instances once for all event streams of a node.

A service is tracked from the first time that a stream needs it. A log entry only queues its rows,
and the streams apply them in time slices. A stream that lags therefore sends roles that are newer
than its records, just as a native watch sends the current rule.

Invariant: If a role changes after a stream has read it, a later batch of that stream names the
service, and has either a change of the instance or a revision for which ``reassigned`` returns it.
"""

from typing import Final

from waypost._protocol.routing.offers import Candidate
from waypost._protocol.routing.roles import Roles
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.catalog.history import EntryChanges
from waypost._server.catalog.rows import Row, unpack
from waypost._server.catalog.state import Catalog
from waypost._server.registry.reads.watches import ChangeBatch
from waypost._server.runtime.chunking import Steps, pause
from waypost.model import Revision, ServiceName

_EXTRA_ROWS_MAX: Final = 1024
"""How far a service's queue may exceed twice its size. No stream is reading a longer queue."""


class ServiceRoles(Roles):
    """The roles of one service, with the changes that have not been applied to them yet."""

    __slots__ = ("_applied", "_latest", "_rule", "_work", "began", "changed_at", "queue", "removed")

    def __init__(self, rows: list[Row], rule: RoutingRule | None, revision: Revision = 0) -> None:
        super().__init__()
        self.began = revision
        """The revision from which the changes of roles are known."""
        self._latest = revision
        """The last revision that has changed the service."""
        self.queue = rows
        self._rule = rule
        self.removed: dict[int, None] = {}
        """The positions in ``queue`` of the rows that are removals."""
        self.changed_at: dict[Candidate, Revision] = {}
        """The revision at which each group's role last changed, in ascending order."""
        self._applied = -1
        """The revision that the roles reflect, or -1 before the first update."""
        self._work: Steps[None] | None = None
        """The update in progress. Any stream continues it, so a stream may be canceled."""

    def note(self, revision: Revision, rule: RoutingRule | None) -> None:
        """Record a revision that has changed the service, and the rule after it."""
        self._latest = revision
        self._rule = rule

    async def update(self) -> None:
        """Apply at least the changes that are queued now."""
        needed = self._latest
        while self._applied < needed:
            if self._work is None:
                self._work = self._apply()
            next(self._work, None)
            await pause()

    def _apply(self) -> Steps[None]:
        revision = self._latest
        rule = self._rule
        rows = self.queue
        removed = self.removed
        self.queue = []
        self.removed = {}

        for position, record in enumerate(map(unpack, rows)):
            self.put(record.instance.id, None if position in removed else record)
            yield

        for group in self.decide(rule):
            if group is not None:
                self.changed_at.pop(group, None)
                self.changed_at[group] = revision
            yield

        if len(self.changed_at) > 2 * len(self.groups):
            self.changed_at = {
                group: at for group, at in self.changed_at.items() if group in self.groups
            }

        if self._applied < 0:
            self.began = revision
        self._applied = revision
        self._work = None


class RoleIndex:
    """The roles of the services that event streams watch. It does not check permissions."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._tracked: dict[ServiceName, ServiceRoles] = {}

    def clear(self) -> None:
        self._tracked.clear()

    def replace(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._tracked = {}

    def applied(self, entry: EntryChanges) -> None:
        """Queue a log entry's changes to the tracked services."""
        catalog = self._catalog
        tracked = self._tracked
        if not tracked:
            return

        # Only the changes in the history move calls, and only they reach a stream that catches up.
        names = catalog.rule_history.services_after(entry.revision - 1)
        if names is None:
            self.clear()
            return

        for name, kind, _, row in entry.changes:
            if (roles := tracked.get(name)) is not None:
                names.add(name)
                if kind == "down":
                    roles.removed[len(roles.queue)] = None
                roles.queue.append(row)

        for name in filter(tracked.__contains__, names):
            tracked[name].note(entry.revision, catalog.routing(name))
            size = len(catalog.service(name) or ())
            if not size or len(tracked[name].queue) > 2 * size + _EXTRA_ROWS_MAX:
                del tracked[name]

    async def current(self, name: ServiceName) -> ServiceRoles:
        """Return the roles of a service, as of the current revision or a later one."""
        if (roles := self._tracked.get(name)) is None:
            catalog = self._catalog
            revision = catalog.service_revision(name) or 0
            roles = ServiceRoles(catalog.rows(name), catalog.routing(name), revision)
            if roles.queue:
                self._tracked[name] = roles

        await roles.update()
        return roles

    def reassigned(
        self,
        name: ServiceName,
        roles: ServiceRoles,
        batch: ChangeBatch,
        sent: Revision,
        resumed_at: Revision,
    ) -> list[Row]:
        """Return the rows whose role may have changed in a batch that follows revision ``sent``.

        The roles are unknown before ``resumed_at``, which is the revision at which a client has
        reconnected, and before the service was tracked. In those cases, the result has every
        instance whose role depends on a rule or on other instances.
        """
        is_rerouted = name in batch.rerouted and self._catalog.rules_revision > sent
        if sent < max(resumed_at, roles.began):
            is_ruled = is_rerouted or roles.rule is not None
            groups = [group for group in roles.groups if is_ruled or group.contact]
        else:
            groups = list[Candidate]()
            for group, changed_at in reversed(roles.changed_at.items()):
                if changed_at <= sent:
                    break
                # A change of role waits for the batch with its cause, which may be this one's rule.
                if is_rerouted or changed_at <= batch.revision:
                    groups.append(group)

        if not groups or (service := self._catalog.services.by_name.get(name)) is None:
            return []
        rows = map(service.rows.get, roles.members(groups))
        return [row for row in rows if row]
