"""Track the roles of local instances once for all event streams of a node.

An instance's role depends on the service's routing rule and on the other instances, so a role can
change although the instance's own record does not. The event streams of the REST API must then send
that instance again, and ``RoleIndex.reassigned`` finds such instances.

A ``Candidate`` represents each group of instances with the same version and ``contact``.

A service is tracked from the first time that a stream needs it. A log entry only queues its rows
(the encoded records), and the streams apply them in time slices. A stream that lags may therefore
send roles that are newer than its records.

A stream sends the changes of one or more log entries in one batch. No change of a role is lost:
some later batch of the stream names the service, and either contains the instance itself or makes
``reassigned`` return it.
"""

from typing import Final

from waypost._base.protocol.routing.offers import Candidate
from waypost._base.protocol.routing.roles import Roles
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.history import EntryChanges
from waypost._server.catalog.rows import Row, unpack
from waypost._server.catalog.state import Catalog
from waypost._server.registry.reads.watcher import ChangeBatch
from waypost._server.runtime.chunking import Steps, pause
from waypost.model import Revision, ServiceName

# How many rows a service's queue may have in addition to two per instance. A longer queue shows
# that no stream is reading the service, so the index stops tracking it.
_EXTRA_ROWS_MAX: Final = 1024

_NEVER: Final = -1  # The revision of roles that are not computed yet, lower than every real one.


class ServiceRoles(Roles):
    """The roles of one service, with the changes that have not been applied to them yet.

    ``RoleIndex`` adds changed rows to ``queue`` and calls ``record_change``. ``update`` then passes
    the rows to the base class, which decides the roles.
    """

    __slots__ = (
        "_applied",
        "_latest",
        "_pending_rule",
        "_work",
        "changed_at",
        "known_since",
        "queue",
        "removal_positions",
    )

    def __init__(self, rows: list[Row], rule: RoutingRule | None, revision: Revision = 0) -> None:
        super().__init__()
        self.known_since = revision  # The revision from which the changes of roles are known.
        self._latest = revision  # The last revision that has changed the service.
        self.queue = rows  # The changed rows that have not been applied yet.

        # The routing rule as of `_latest`. The inherited `rule` is the one as of `_applied`.
        self._pending_rule = rule

        # The positions in `queue` of the rows that are removals.
        self.removal_positions: set[int] = set()

        # The revision at which each group's role last changed, in ascending order.
        self.changed_at: dict[Candidate, Revision] = {}
        self._applied = _NEVER  # The revision that the roles reflect.
        # The update in progress. If its stream is canceled, another stream continues it.
        self._work: Steps[None] | None = None

    def record_change(self, revision: Revision, rule: RoutingRule | None) -> None:
        """Record a revision that has changed the service, and the rule after it."""
        self._latest = revision
        self._pending_rule = rule

    async def update(self) -> None:
        """Apply at least the changes that are queued now."""
        needed = self._latest
        while self._applied < needed:
            if self._work is None:
                self._work = self._apply()
            next(self._work, None)
            await pause()

    def _apply(self) -> Steps[None]:
        """Apply the queued rows and the rule, and record which groups have a new role."""
        revision = self._latest
        rule = self._pending_rule
        rows = self.queue
        removal_positions = self.removal_positions
        self.queue = []
        self.removal_positions = set()

        for position, record in enumerate(map(unpack, rows)):
            is_removal = position in removal_positions
            self.put(record.instance.id, None if is_removal else record)
            yield

        # ``decide`` yields each group whose role changes, and None where it can be paused.
        for group in self.decide(rule):
            if group is not None:
                self.changed_at.pop(group, None)  # This moves the group to the end.
                self.changed_at[group] = revision
            yield

        # Forget the groups that no longer exist, once they are the majority.
        if len(self.changed_at) > 2 * len(self.groups):
            self.changed_at = {
                group: at for group, at in self.changed_at.items() if group in self.groups
            }

        if self._applied == _NEVER:
            # The first update may cover later revisions than the one that ``__init__`` received.
            self.known_since = revision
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

        # The rule history omits changes of a rule's bookkeeping fields, which affect no role. A
        # stream that catches up reads the same history, so the index and the stream agree.
        rerouted = catalog.rule_history.services_after(entry.revision - 1)
        if rerouted is None:  # The history does not reach back far enough.
            self.clear()
            return

        changed_services = rerouted  # The loop adds the services whose instances have changed.
        for name, kind, _, row in entry.changes:
            roles = tracked.get(name)
            if roles is not None:
                changed_services.add(name)
                if kind == "down":
                    roles.removal_positions.add(len(roles.queue))
                roles.queue.append(row)

        for name in filter(tracked.__contains__, changed_services):
            tracked[name].record_change(entry.revision, catalog.routing(name))
            size = len(catalog.service(name) or ())
            if not size or len(tracked[name].queue) > 2 * size + _EXTRA_ROWS_MAX:
                del tracked[name]

    async def current(self, name: ServiceName) -> ServiceRoles:
        """Return the roles of a service, as of the current revision or a later one."""
        roles = self._tracked.get(name)
        if roles is None:
            catalog = self._catalog
            revision = catalog.service_revision(name) or 0
            roles = ServiceRoles(catalog.rows(name), catalog.routing(name), revision)
            if roles.queue:  # A service without instances is not tracked.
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
        """Return the rows of a service whose role may have changed in a batch.

        Args:
            name: The service.
            roles: The service's roles, from ``current``.
            batch: The changes that the stream is about to send.
            sent: The last revision that the stream has sent.
            resumed_at: The node's revision when the stream began.
        """
        # ``batch.rerouted`` may name a service whose rule is unchanged. No rule at all has changed
        # if the catalog's last change of a rule was already sent.
        has_new_rule = name in batch.rerouted and self._catalog.rules_revision > sent

        # A client that has reconnected with an older revision got its roles from another stream.
        is_catching_up = sent < resumed_at
        predates_index = sent < roles.known_since
        if is_catching_up or predates_index:
            groups = _possibly_changed_groups(roles, has_new_rule=has_new_rule)
        else:
            groups = _changed_groups(roles, sent, batch.revision, has_new_rule=has_new_rule)

        if not groups:
            return []
        service = self._catalog.services.by_name.get(name)
        if service is None:
            return []
        rows = map(service.rows.get, roles.members(groups))
        return [row for row in rows if row]


def _possibly_changed_groups(roles: ServiceRoles, *, has_new_rule: bool) -> list[Candidate]:
    """Return the groups to send again if it is unknown which roles the client has.

    These are all groups whose role depends on a rule or on other instances. Without a rule, only
    the suspect groups do.
    """
    depends_on_rule = has_new_rule or roles.rule is not None
    return [group for group in roles.groups if depends_on_rule or group.is_suspect]


def _changed_groups(
    roles: ServiceRoles, sent: Revision, batch_revision: Revision, *, has_new_rule: bool
) -> list[Candidate]:
    """Return the groups whose role has changed after ``sent``, and is due with this batch."""
    groups = list[Candidate]()
    for group, changed_at in reversed(roles.changed_at.items()):
        if changed_at <= sent:
            break
        # A role that changed after this batch waits for a later batch, unless this batch has a new
        # rule, which may be the cause.
        if has_new_rule or changed_at <= batch_revision:
            groups.append(group)
    return groups
