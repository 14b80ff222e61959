"""Track all health checks on this node, with incremental updates from the catalog.

Each log entry names the instances and nodes whose checks it has changed, and a scan visits only
those.
"""

import asyncio
from dataclasses import dataclass, field

import msgspec

from waypost._base.protocol.health_checks import CheckKey, CheckState, NodeName
from waypost._server.catalog.tables.checks import CheckTable, States
from waypost._server.features.checks.assignment import seed_of
from waypost.model import InstanceKey, ServiceName

# The subject of checks: the (service, instance id) of an instance, or the name of a node.
_Subject = InstanceKey | NodeName


# Each probe writes its fields, which is slower in a Struct. A repr could show credentials.
@dataclass(slots=True, eq=False, repr=False)
class RosterEntry:
    """A health check and its scheduling state on this node."""

    key: CheckKey
    state: CheckState
    seed: int  # The hash that determines which member runs the check.
    is_mine: bool = False  # Whether this node runs the check.
    # The timer of the next probe, or of the expiry of a TTL check.
    timer: asyncio.TimerHandle | None = None

    # Probes. All times in this class are on the event loop's clock.

    # The running probes. A confirmation probe starts if the first one is slow.
    probes: set[asyncio.Task[None]] = field(default_factory=set[asyncio.Task[None]])

    # The timer that starts the confirmation probe.
    confirmation_timer: asyncio.TimerHandle | None = None

    queued_s: float = 0.0  # When the latest regular probe was due.
    began_s: float = 0.0  # When the first running probe started.
    probing_member: NodeName = ""  # The member that runs the next probe (see `prober`).
    # The identity that owned the check when its latest probe was due, if any did.
    account: str = ""
    is_waiting: bool = False  # Whether the check is queued because too many probes are running.
    # Whether a probe became due while the previous one was pending, and must follow it.
    is_late: bool = False

    # Results
    is_slow: bool = False  # Whether the latest probe timed out.

    # The number of consecutive results that differ from the status. Worse results count negatively.
    streak: int = 0

    # The time until which failures of a new target are ignored, or 0 once that is over.
    grace_ends_s: float = 0.0
    is_proposing: bool = False  # Whether a write for this check is waiting to be committed.

    # Alias checks

    # The target service if this is an alias check that runs on this node, otherwise empty.
    alias_service: ServiceName = ""

    # TTL checks
    renewed_s: float = 0.0  # The time of the latest renewal.
    due_s: float = 0.0  # When the check is next examined for expiry.

    # Deregistration of an instance that stays critical (see ``deadlines``)
    reap_from_s: float = 0.0  # The time before which `deregister_after_ms` has no effect.
    reap_timer: asyncio.TimerHandle | None = None

    def cancel_probes(self) -> None:
        for probe in self.probes:
            probe.cancel()


class RosterChanges(msgspec.Struct, frozen=True):
    """The checks that have changed since the last scan."""

    removed: list[RosterEntry]
    redefined: list[RosterEntry]  # The checks that are new or have a new definition.

    # The checks whose status or output has changed, but whose definition has not.
    updated: list[RosterEntry]


class Roster:
    def __init__(self) -> None:
        self.entries: dict[CheckKey, RosterEntry] = {}
        # The instances and nodes whose checks have changed since the last scan.
        self.changed: dict[_Subject, None] = {}

        # The entries of each instance or node, by check id.
        self._by_subject: dict[_Subject, dict[str, RosterEntry]] = {}

    def mark_all(self, checks: CheckTable) -> None:
        """Let the next scan compare all checks, as it must if log entries were not observed."""
        self.changed = dict.fromkeys([*checks.instances, *checks.nodes, *self._by_subject])

    def scan(self, checks: CheckTable) -> RosterChanges:
        """Update the roster from the catalog's check table and return the changes."""
        changes = RosterChanges([], [], [])
        changed = self.changed
        self.changed = {}

        for subject in changed:
            states = checks.of_node(subject) if isinstance(subject, str) else checks.own(subject)
            self._update_subject(subject, states, changes)
        return changes

    def _update_subject(self, subject: _Subject, states: States, changes: RosterChanges) -> None:
        """Make a subject's entries match ``states``, and add the differences to ``changes``."""
        known = self._by_subject.get(subject, {})
        current = {state.check.id: state for state in states}
        for check_id in [known_id for known_id in known if known_id not in current]:
            removed = known.pop(check_id)
            changes.removed.append(removed)
            del self.entries[removed.key]

        for check_id, state in current.items():
            entry = known.get(check_id)
            if entry is None:
                key = _check_key(subject, check_id)
                entry = RosterEntry(key, state, seed_of(*key))
                known[check_id] = entry
                self.entries[entry.key] = entry
                changes.redefined.append(entry)
            elif entry.state is not state:
                is_redefined = entry.state.check != state.check
                entry.state = state
                if is_redefined:
                    changes.redefined.append(entry)
                else:
                    changes.updated.append(entry)

        if known:
            self._by_subject[subject] = known
        else:
            self._by_subject.pop(subject, None)


def _check_key(subject: _Subject, check_id: str) -> CheckKey:
    """Return (service, instance id, node, check id), with "" for the parts that do not apply."""
    if isinstance(subject, str):
        return "", "", subject, check_id
    service, instance_id = subject
    return service, instance_id, "", check_id
