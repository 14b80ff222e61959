"""Follow the log for instances that refuse connections, and for registrations of their addresses.

Every node does this, so that another one can take over the work at any time. A registration without
checks costs nothing extra while no instance refuses connections. All times are cluster times.
"""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from waypost._net.ip import is_loopback
from waypost._probes.probe import endpoint_of, is_refusal
from waypost._protocol.health_checks import DIALLED_KINDS, CheckState
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.checks.takeovers.holds import is_hold
from waypost._server.features.checks.takeovers.places import (
    Place,
    canonical_host,
    place_of,
    places_of,
)
from waypost._server.indexes import discard_from
from waypost.model import InstanceKey, Record, Revision, ServiceName

START_MS: Final = 10_000
"""The time that a starting program may need between opening its port and registering.

A dead instance's check can pass in that time, so a refusal counts for that long after its end.
"""
TAKER_LEFT: Final = "The other service has left this address. Waiting for the next probe."
"""The output of a check whose last result came from a taker. It counts as a refusal."""


class Claim(NamedTuple):
    """Another service's registration of the address of a refusing instance."""

    revision: Revision
    at_ms: int
    sender: str
    """The address of the client that has registered, or "" if the log does not have it."""
    is_late: bool
    """Whether the instance's checks had already recovered."""


@dataclass(slots=True)
class Refusal:
    """A period in which an instance has refused connections, and has not registered again."""

    place: Place
    revision: Revision
    registered_ms: int | None
    """When the instance registered again, if it has refused connections ever since."""
    ended_ms: int | None = None
    is_superseded: bool = False
    """Whether the instance has registered again, which ends the refusal at once."""
    claims: dict[InstanceKey, Claim] = field(default_factory=dict[InstanceKey, Claim])
    sharers: set[ServiceName] = field(default_factory=set[ServiceName])
    """The services that were found to share the address on purpose."""


class Refusals:
    """The refusals and holds in one catalog."""

    def __init__(self, catalog: Catalog) -> None:
        self.catalog = catalog
        self.by_key: dict[InstanceKey, Refusal] = {}
        self.claimed: set[InstanceKey] = set()
        """The instances whose refusal may have claims."""
        self.held: set[InstanceKey] = set()
        """The instances that have a hold."""
        self.returned: set[InstanceKey] = set()
        """The held instances that have registered again."""
        self._by_place: dict[Place, dict[InstanceKey, bool]] = {}
        self._ended: dict[InstanceKey, int] = {}
        """The end of each refusal that is over, oldest first."""

    def on_applied(self, index: Revision, applied: Applied) -> None:
        """Take note of the results and registrations in a log entry."""
        for key in applied.registered_again:
            if refusal := self.by_key.get(key):
                refusal.is_superseded = True
                self._forget(key)
                if key in self.held:
                    self.returned.add(key)
                self.review(key, registered_ms=self.catalog.now_ms)
        for service, instance_id, node, _ in self.catalog.checks.reported_at(index):
            if not node:
                self.review((service, instance_id))
        if applied.rechecked:  # A new hold is not among the reported checks.
            changed = (row for name, *_, row in applied.entry.changes if name in applied.rechecked)
            for key in {*self.claimed, *(key_of(unpack(row)) for row in changed)}:
                self.review(key)
        if not self.by_key:
            return

        senders = dict.fromkeys(applied.registered_again, "")
        for _, kind, author, row in applied.entry.changes:
            key = key_of(unpack(row))
            if key in self.by_key:
                self.review(key)
            if kind == "up" or key in senders:
                senders[key] = author.address
        for key, sender in senders.items():
            if record := self.catalog.find(*key):
                self._claim(record, index, sender)

    def review(self, key: InstanceKey, registered_ms: int | None = None) -> None:
        """Bring an instance's refusal up to date with its checks."""
        states = self.catalog.checks.own(key)
        refusal = self.by_key.get(key)
        if any(map(is_hold, states)):
            self.held.add(key)
        else:
            self.held.discard(key)
            self.returned.discard(key)
        if refusal is None and key not in self.held and not any(map(_was_refused, states)):
            return

        record = self.catalog.find(*key)
        if record is None:
            self._forget(key)
            return

        probed = probes_of(record, states)
        if key in self.held or any(map(_was_refused, probed)):
            if refusal is not None and key in self.held:  # A hold continues its refusal.
                refusal.ended_ms = None
                self._ended.pop(key, None)
            elif refusal is None or refusal.ended_ms is not None:
                self._begin(key, Refusal(place_of(record), self.catalog.revision, registered_ms))
        elif refusal and refusal.ended_ms is None and all(s.status != "critical" for s in probed):
            refusal.ended_ms = self._ended[key] = self.catalog.now_ms

    def expire(self, now_ms: int) -> None:
        """Forget the refusals that no longer count."""
        while self._ended:
            key, ended_ms = next(iter(self._ended.items()))
            if now_ms - ended_ms < 2 * START_MS:  # Leave time to decide on the last claims.
                return
            self._forget(key)

    def _claim(self, taker: Record, index: Revision, sender: str) -> None:
        now_ms = self.catalog.now_ms
        for place in places_of(taker):
            for key in self._by_place.get(place, ()):
                refusal = self.by_key[key]
                ended_ms = refusal.ended_ms
                is_recent = ended_ms is None or now_ms - ended_ms <= START_MS
                if is_recent and taker.instance.service not in (key[0], *refusal.sharers):
                    claim = Claim(index, now_ms, sender, is_late=ended_ms is not None)
                    refusal.claims[key_of(taker)] = claim
                    self.claimed.add(key)

    def _begin(self, key: InstanceKey, refusal: Refusal) -> None:
        self._forget(key)
        self.by_key[key] = refusal
        self._by_place.setdefault(refusal.place, {})[key] = True

    def _forget(self, key: InstanceKey) -> None:
        self._ended.pop(key, None)
        self.claimed.discard(key)
        if refusal := self.by_key.pop(key, None):
            discard_from(self._by_place, refusal.place, key)


def probes_of(record: Record, states: tuple[CheckState, ...]) -> list[CheckState]:
    """Return the checks that connect to an instance itself, and not to one of its dependencies."""
    _, own_host, own_port = place_of(record)
    on_own_port = list[CheckState]()
    on_own_host = list[CheckState]()
    for state in states:
        if state.check.kind in DIALLED_KINDS:
            host, port, _ = endpoint_of(state.check)
            if port == own_port:
                on_own_port.append(state)
            elif is_loopback(host) or canonical_host(host) == own_host:
                on_own_host.append(state)
    return on_own_port or on_own_host  # The latter may be a management port.


def _was_refused(state: CheckState) -> bool:
    return state.status == "critical" and (state.output == TAKER_LEFT or is_refusal(state.output))
