"""The checks that this node knows, and which of them changed since the last scan.

The catalog notes whose checks have changed, so a scan looks only at those.
"""

import asyncio

import msgspec

from waypost._protocol.health_checks import CheckKey, CheckState
from waypost._server.catalog.tables.checks import CheckTable, States
from waypost._server.probes.assignment import seed_of
from waypost.model import ServiceName

_Owner = tuple[str, str, str]


class RosterEntry:
    """One check, and how far this node is with it."""

    __slots__ = (
        "appears_by_s",
        "began_s",
        "due_s",
        "follows",
        "is_late",
        "is_mine",
        "is_proposing",
        "is_slow",
        "is_waiting",
        "key",
        "probes",
        "reap",
        "second",
        "seed",
        "state",
        "streak",
        "timer",
    )

    def __init__(self, key: CheckKey, state: CheckState) -> None:
        self.key = key
        self.state = state
        self.seed = seed_of(*key)
        self.follows: ServiceName = ""
        """For an alias that this node runs: the service of the instance that it names."""
        self.is_late = False
        self.is_mine = False
        self.is_proposing = False
        self.is_slow = False
        self.is_waiting = False
        """Whether it waits for a free slot."""
        self.probes: set[asyncio.Task[None]] = set()
        """Probes that are running: two if the first was slow to answer."""
        self.began_s = 0.0
        """When the first of them began."""
        self.appears_by_s = 0.0
        """By when a new target must have appeared; 0 once it has."""
        self.streak = 0
        self.due_s = 0.0
        self.timer: asyncio.TimerHandle | None = None
        self.second: asyncio.TimerHandle | None = None
        self.reap: asyncio.TimerHandle | None = None

    def cancel_probes(self) -> None:
        """Cancel the running probes, because their results would change nothing."""
        for probe in self.probes:
            probe.cancel()


class RosterChanges(msgspec.Struct, frozen=True):
    """What changed since the last scan."""

    removed: list[RosterEntry]
    redefined: list[RosterEntry]
    """New checks, and those with another definition."""
    updated: list[RosterEntry]
    """Checks of which only the status or the output changed."""


class Roster:
    """Every check, by its key."""

    def __init__(self) -> None:
        self.entries: dict[CheckKey, RosterEntry] = {}
        self._table: CheckTable | None = None
        self._of: dict[_Owner, dict[str, RosterEntry]] = {}

    def scan(self, checks: CheckTable) -> RosterChanges:
        """Return what changed since the last scan."""
        changes = RosterChanges([], [], [])
        changed = list(checks.changed or ())
        if checks is not self._table:  # the first scan, or the catalog was replaced
            known = (node or (service, id_) for service, id_, node in self._of)
            changed = [*checks.instances, *checks.nodes, *known]
        self._table, checks.changed = checks, {}
        for each in changed:
            if isinstance(each, str):
                self._take(("", "", each), checks.of_node(each), changes)
            else:
                self._take((*each, ""), checks.own(each), changes)
        return changes

    def _take(self, owner: _Owner, states: States, changes: RosterChanges) -> None:
        known = self._of.get(owner, {})
        now = {state.check.id: state for state in states}
        for check_id in [each for each in known if each not in now]:
            removed = known.pop(check_id)
            changes.removed.append(removed)
            del self.entries[removed.key]
        for check_id, state in now.items():
            entry = known.get(check_id)
            if entry is None:
                entry = known[check_id] = RosterEntry((*owner, check_id), state)
                self.entries[entry.key] = entry
                changes.redefined.append(entry)
            elif entry.state is not state:
                is_other = entry.state.check != state.check
                entry.state = state
                (changes.redefined if is_other else changes.updated).append(entry)
        if known:
            self._of[owner] = known
        else:
            self._of.pop(owner, None)
