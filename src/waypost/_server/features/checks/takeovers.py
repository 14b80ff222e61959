"""Keep a dead instance out while another service has its address.

A check passes for any program that listens at its target. The rule has three parts:

1. An instance counts as down from its failure until ``START_MS`` after its recovery. A new one that
   has never passed is down from ``FIRST_START_MS`` after its registration.
2. If it has refused connections, and another service of its namespace registers its address while
   it is down, that service is a *taker*, unless it has also been there while the instance was up.
3. The instance is held out of use until it registers again, or until the taker leaves.

Such a *hold* is a critical manual check, so it survives restarts and elections, and every API shows
it. Everybody who may resolve a service can read its checks, so a hold names its taker only by
hashes.

Every node follows the log for refusals, and reads the first two parts from the catalog's history.
Any node that finds a takeover adds the hold, because that can be repeated. Only the coordinator
removes holds. Times in milliseconds are cluster times.
"""

import asyncio
import contextvars
import logging
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import zip_longest
from math import inf
from operator import attrgetter
from typing import Final, NamedTuple

from waypost._base.net.host_port import join_host_port
from waypost._base.net.ip import is_loopback, read_address
from waypost._base.protocol.health_checks import (
    BY_AGENT,
    DIALLED_KINDS,
    HOLD_PREFIX,
    Check,
    CheckState,
)
from waypost._base.protocol.native.commands import Command, DropCheck, PutCheck, ReportCheck
from waypost._base.protocol.problems import NodeProblem
from waypost._client.probes.probe import endpoint_of, is_refusal
from waypost._server.catalog.instances.checks import CHECKS_MAX
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.catalog.tables.services import key_of
from waypost._server.indexes import discard_from
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps, cooperatively, in_slices
from waypost._server.runtime.problems import Shows, per_service
from waypost._server.transport.allowed_addresses import ANYWHERE, AllowedAddresses
from waypost.errors import WaypostError
from waypost.model import NO_PORT, Health, InstanceKey, Record, Revision, ServiceName, namespace_of
from waypost.model._limits import CHECKS_PER_OWNER_MAX

log = logging.getLogger("waypost.health_checks")

# The time that a starting program may need between opening its port and registering.
START_MS: Final = 10_000

# The time that a new program may need between registering and opening its port. Nomad registers its
# server at once, and its client at the same address 8 s later, after it has looked for a cloud.
FIRST_START_MS: Final = 20_000

# Nomad adds the checks just after the instance, which is passing until then. That proves nothing.
_UNCHECKED_MS: Final = 2_000

# How often the holds are reviewed, and failed writes are repeated. A new claim does not wait.
ROUND_NS: Final = 500_000_000
# The output of a check whose last result came from a taker. It counts as a refusal.
TAKER_LEFT: Final = "The other service has left this address. Waiting for the next probe."

_LOCALHOST: Final = "127.0.0.1"
_OUTPUT: Final = (
    "This instance refused connections, and then another service registered its address. "
    "Deregister the instance, or register it again if it is running."
)
_MESSAGE: Final = (
    "An instance of {0} gets no calls. It refused connections before that registration. "
    "Deregister it, or register it again if it is running."
)


# Addresses


class _Place(NamedTuple):
    namespace: str  # Otherwise, a token for staging could keep production's database out.
    site: str
    host: str
    port: int


def _canonical_host(host: str) -> str:
    """Return the same text for all spellings of a host. Names are not resolved."""
    name = str(read_address(host) or host.lower().rstrip("."))
    return _LOCALHOST if name == "localhost" else name


def _place_of(record: Record) -> _Place:
    instance = record.instance
    host = _canonical_host(instance.host)
    return _Place(namespace_of(instance.service), record.site, host, instance.port)


def _places_of(record: Record) -> set[_Place]:
    """Return the places of an instance's main port and named ports."""
    main = _place_of(record)
    ports = {main.port, *record.instance.ports.values()} - {NO_PORT}
    return {main._replace(port=port) for port in ports}


def _is_at(other: Record, record: Record) -> bool:
    """Return True if ``other`` has the address of ``record``, as far as the two records show."""
    nodes = record.instance.node, other.instance.node
    is_elsewhere = is_loopback(record.instance.host) and all(nodes) and nodes[0] != nodes[1]
    return not is_elsewhere and _place_of(record) in _places_of(other)


def probes_of(record: Record, states: tuple[CheckState, ...]) -> list[CheckState]:
    """Return the checks that connect to an instance itself, and not to one of its dependencies."""
    own = _place_of(record)
    on_own_port = list[CheckState]()
    on_own_host = list[CheckState]()
    for state in states:
        if state.check.kind in DIALLED_KINDS:
            host, port, _ = endpoint_of(state.check)
            if port == own.port:
                on_own_port.append(state)
            elif is_loopback(host) or _canonical_host(host) == own.host:
                on_own_host.append(state)
    return on_own_port or on_own_host  # The latter may be a management port.


# Holds. Their ids are stored data.


def is_hold(state: CheckState) -> bool:
    return state.check.id.startswith(HOLD_PREFIX)


def _hold_id(key: InstanceKey, taker: InstanceKey) -> str:
    """Return the id of a hold. It includes ``key``, because Consul needs unique ids on a node."""
    return f"{_start_of_id(taker[0])}{_digest(*key, *taker)}"


def _start_of_id(service: str) -> str:
    return f"{HOLD_PREFIX}{_digest(service)[:4]}"


def _digest(*names: str) -> str:
    return sha256("\0".join(names).encode()).hexdigest()[:12]


def _find_taker(catalog: Catalog, key: InstanceKey, check_id: str) -> Steps[InstanceKey | None]:
    """Return the taker of an instance's hold, or None if it is no longer registered."""
    for name, service in list(catalog.services.by_name.items()):
        yield
        if check_id.startswith(_start_of_id(name)):
            for instance_id in list(service):
                if _hold_id(key, (name, instance_id)) == check_id:
                    return name, instance_id
                yield
    return None


# The instances that refuse connections


class _Claim(NamedTuple):
    """Another service's registration of the address of a refusing instance."""

    revision: Revision
    at_ms: int
    sender: str  # The client's address, or "" if the log does not have it.


@dataclass(slots=True)
class _Refusal:
    place: _Place
    # Claims and holds count only in this period. A new registration of the instance delays it.
    from_ms: int = 0
    until_ms: float = inf
    claims: dict[InstanceKey, _Claim] = field(default_factory=dict[InstanceKey, _Claim])


def _was_refused(state: CheckState) -> bool:
    return state.status == "critical" and (state.output == TAKER_LEFT or is_refusal(state.output))


class _Refusals:
    """The instances of one catalog that refuse connections, or have done so until recently."""

    def __init__(self, catalog: Catalog) -> None:
        self.catalog = catalog
        self.by_key: dict[InstanceKey, _Refusal] = {}
        self.is_scanned = False  # Whether the checks that the catalog already had are included.
        self.is_claimed = False
        self.due: set[InstanceKey] = set()  # Those that are claimed, held or recovered.
        self._by_place: dict[_Place, dict[InstanceKey, bool]] = {}

    def on_applied(self, index: Revision, applied: Applied) -> None:
        """Take note of the results and registrations in a log entry."""
        for service, instance_id, node, _ in applied.checks.reported:
            if not node:
                self.review((service, instance_id))
        if not self.by_key and not applied.rechecked:
            return

        registered_again = set(applied.registered_again)
        for key in registered_again & self.by_key.keys():
            self.by_key[key].from_ms = self.catalog.now_ms + START_MS
            self.by_key[key].claims.clear()
            self.review(key)

        for name, kind, author, row in applied.entry.changes:
            record = unpack(row)
            key = key_of(record)
            if key in self.by_key or name in applied.rechecked:
                self.review(key)
            if self.by_key and (kind == "up" or key in registered_again):
                self._claim(record, _Claim(index, self.catalog.now_ms, author.address))

    def review(self, key: InstanceKey) -> None:
        """Bring an instance's refusal up to date with its checks."""
        states = self.catalog.checks.own(key)
        is_held = any(map(is_hold, states))
        if key not in self.by_key and not is_held and not any(map(_was_refused, states)):
            return
        record = self.catalog.find(*key)
        if record is None:
            self.forget(key)
            return

        probed = probes_of(record, states)
        refusal = self.by_key.get(key)
        if is_held or any(map(_was_refused, probed)):
            refusal = self._refusal_at(key, _place_of(record))
            refusal.until_ms = inf
        elif refusal and all(state.status != "critical" for state in probed):
            refusal.until_ms = min(refusal.until_ms, self.catalog.now_ms + START_MS)

        if refusal and (is_held or refusal.claims or refusal.until_ms < inf):
            self.due.add(key)
        else:
            self.due.discard(key)

    def forget(self, key: InstanceKey) -> None:
        self.due.discard(key)
        if refusal := self.by_key.pop(key, None):
            discard_from(self._by_place, refusal.place, key)

    def _refusal_at(self, key: InstanceKey, place: _Place) -> _Refusal:
        refusal = self.by_key.setdefault(key, _Refusal(place))
        if refusal.place != place:
            discard_from(self._by_place, refusal.place, key)
            refusal.place = place
        self._by_place.setdefault(place, {})[key] = True
        return refusal

    def _claim(self, other: Record, claim: _Claim) -> None:
        for place in _places_of(other):
            for key in self._by_place.get(place, ()):
                refusal = self.by_key[key]
                refusal.claims.pop(key_of(other), None)
                is_in_period = refusal.from_ms <= claim.at_ms <= refusal.until_ms
                if is_in_period and other.instance.service != key[0]:
                    refusal.claims[key_of(other)] = claim
                    self.due.add(key)
                    self.is_claimed = True


# The rule


class _Event(NamedTuple):
    """The state of an instance after a change. Revision 0 is the time before the history."""

    revision: Revision
    at_ms: int
    key: InstanceKey
    is_there: bool
    health: Health


def _is_takeover(
    catalog: Catalog, record: Record, other: ServiceName, claim: _Claim
) -> Steps[bool]:
    """Return True if an instance was down at a claim, and whenever ``other`` was at its address."""
    own = key_of(record)
    events = yield from _events_at(catalog, record, record.instance.service)
    events = list(_without_unchecked_passes([event for event in events if event.key == own]))
    events += yield from _events_at(catalog, record, other)
    events.sort(key=attrgetter("revision"))

    others = set[InstanceKey]()
    up_from_ms = inf
    starts_until_ms = inf
    has_passed = False
    for event in events:
        if event.revision > claim.revision:
            break
        if others and has_passed and event.at_ms >= up_from_ms:
            return False

        if event.key != own:
            if event.is_there and event.health != "critical":
                others.add(event.key)
            else:
                others.discard(event.key)
        elif not event.is_there:
            starts_until_ms = inf
            has_passed = False
        elif event.health not in ("passing", "warning"):
            up_from_ms = inf
            starts_until_ms = min(starts_until_ms, event.at_ms + FIRST_START_MS)
            has_passed = has_passed or not event.revision
        elif not has_passed:
            up_from_ms = event.at_ms
            has_passed = True
        else:
            up_from_ms = min(up_from_ms, event.at_ms + START_MS)

        if others and not has_passed and event.at_ms < starts_until_ms < inf:
            return False  # One program has got both names while it starts.
        yield
    return claim.at_ms < up_from_ms if has_passed else claim.at_ms >= starts_until_ms


def _without_unchecked_passes(events: list[_Event]) -> Iterator[_Event]:
    """Yield an instance's events, but skip a registration whose state changes at once."""
    is_new = True
    for event, following in zip_longest(events, events[1:]):
        is_brief = following is not None and following.at_ms - event.at_ms < _UNCHECKED_MS
        if not (is_new and is_brief and event.revision):
            yield event
        is_new = not event.is_there


def _events_at(catalog: Catalog, record: Record, service: ServiceName) -> Steps[list[_Event]]:
    """Return the changes of a service's instances at the address of ``record``."""
    events = list[_Event]()
    was_there = dict[InstanceKey, bool]()
    current = catalog.records(service)
    for entry in catalog.history.entries(0, service):
        for name, kind, _, row in entry.changes:
            yield
            if name != service:
                continue
            changed = unpack(row)
            key = key_of(changed)
            is_at = _is_at(changed, record)
            if is_at and kind != "up" and key not in was_there:  # It is older than the history.
                events.append(_Event(0, 0, key, is_there=True, health="passing"))
            is_there = is_at and kind != "down"
            if is_at or was_there.get(key):
                events.append(_Event(entry.revision, entry.at_ms, key, is_there, changed.health))
            was_there[key] = is_there

    for unchanged in current:
        key = key_of(unchanged)
        if key not in was_there and _is_at(unchanged, record):
            events.append(_Event(0, 0, key, is_there=True, health=unchanged.health))
        yield
    return events


class TakeoverGuard:
    """Keeps the holds in the catalog up to date."""

    def __init__(self, node: Node, allowed: AllowedAddresses) -> None:
        self._node = node
        self._allowed = allowed
        self._refusals = _Refusals(node.catalog)
        # The taker of each hold by instance and check id, as of the latest round.
        self._takers: dict[InstanceKey, dict[str, InstanceKey]] = {}
        self._task: asyncio.Task[None] | None = None
        self._began_ns = 0

    def attach(self) -> None:
        node = self._node
        node.observers.on_applied.append(self._on_applied)
        node.on_tick.append(self._tick)
        node.on_stop.append(self._close)
        node.problems.add_filtered(self._problems)
        self._begin_round()

    def _current(self) -> _Refusals:
        """Return the refusals, which begin again when a snapshot replaces the catalog."""
        if self._refusals.catalog is not self._node.catalog:
            self._refusals = _Refusals(self._node.catalog)
        return self._refusals

    def _on_applied(self, index: Revision, applied: Applied) -> None:
        refusals = self._current()
        refusals.on_applied(index, applied)
        if refusals.is_claimed:
            self._begin_round()

    def _tick(self) -> None:
        refusals = self._current()
        has_work = refusals.due or self._takers or not refusals.is_scanned
        if has_work and self._node.clock() - self._began_ns >= ROUND_NS:
            self._begin_round()

    def _begin_round(self) -> None:
        if self._task is None or self._task.done():
            self._began_ns = self._node.clock()
            self._task = asyncio.create_task(self._round(), context=contextvars.Context())
            self._node.problems.watch(self._task, "review of taken addresses")

    def _close(self) -> None:
        if self._tick in self._node.on_tick:  # A node may be stopped twice.
            self._node.observers.on_applied.remove(self._on_applied)
            self._node.on_tick.remove(self._tick)
        if self._task is not None:
            self._task.cancel()

    async def _round(self) -> None:
        refusals = self._current()
        refusals.is_claimed = False
        if not refusals.is_scanned:
            refusals.is_scanned = True
            async for key in cooperatively(list(refusals.catalog.checks.instances)):
                refusals.review(key)

        takers = dict[InstanceKey, dict[str, InstanceKey]]()
        async for key in cooperatively(list(refusals.due)):
            refusal = refusals.by_key.get(key)
            if refusal is None:
                continue

            takers[key] = self._takers.get(key, {})
            with suppress(WaypostError):  # The next round tries again.
                # Add holds first, so that an instance is never free between two takers.
                await self._add_holds(key, refusal)
                holds = list(filter(is_hold, refusals.catalog.checks.own(key)))
                takers[key] = await self._find_takers(key, holds)
                await self._end_holds(key, refusal, holds, kept=takers[key])

            if refusal.until_ms < refusals.catalog.now_ms and not refusal.claims:
                refusals.forget(key)
            refusals.review(key)
        self._takers = {key: found for key, found in takers.items() if found}

    async def _add_holds(self, key: InstanceKey, refusal: _Refusal) -> None:
        node = self._node
        if refusal.claims:
            await node.barrier()  # This node may be replaying a takeover that has long ended.

        for taker_key, claim in list(refusal.claims.items()):
            record = node.catalog.find(*key)
            taker = node.catalog.find(*taker_key)
            if record and taker and self._has_same_address(record, taker, claim.sender):
                is_taken = await in_slices(_is_takeover(node.catalog, record, taker_key[0], claim))
                is_current = self._current().by_key.get(key) is refusal
                if is_taken and is_current and taker_key in refusal.claims:
                    await self._put_hold(key, taker_key)
            if refusal.claims.get(taker_key) is claim:
                del refusal.claims[taker_key]

    async def _put_hold(self, key: InstanceKey, taker: InstanceKey) -> None:
        checks = self._node.catalog.checks
        check = Check(_hold_id(key, taker), "Address taken", "manual")
        if checks.find(key, "", check.id):
            return
        if len(checks.own(key)) >= CHECKS_PER_OWNER_MAX or checks.count >= CHECKS_MAX:
            log.warning(
                "%s has taken the address of %s, which has no room for the check that would keep "
                "it out. Deregister the instance %s.",
                taker[0],
                *key,
            )
            return
        await self._node.write_own([PutCheck(*key, "", check, "critical", _OUTPUT)])

    def _has_same_address(self, record: Record, taker: Record, taker_sender: str) -> bool:
        """Return True if two instances have one address, which for loopback needs one machine."""
        if not _is_at(taker, record):
            return False
        if not is_loopback(record.instance.host) or (record.instance.node and taker.instance.node):
            return True

        own_host = self._allowed.registered_from(_LOCALHOST)
        if is_loopback(own_host):  # Only this machine can reach the registry.
            return True
        # A check whose machine is unknown probes the registry's own loopback.
        names = self._machine_of(record, "") or {own_host}
        return not names.isdisjoint(self._machine_of(taker, taker_sender))

    def _machine_of(self, record: Record, sender: str) -> set[str]:
        """Return the known names and addresses of an instance's machine."""
        catalog = self._node.catalog
        if node := record.instance.node:
            entry = catalog.nodes.entries.get(node)
            names = {node, entry.address if entry else ""}
        else:
            owned = self._node.tracked_session(record.session) if record.session else None
            names = {state.check.registered_from for state in catalog.checks.own(key_of(record))}
            names |= {sender, owned.origin if owned else ""}
        known = (name for name in names - {"", ANYWHERE} if not name.startswith(BY_AGENT))
        return set(map(self._allowed.registered_from, known))

    async def _find_takers(
        self, key: InstanceKey, holds: list[CheckState]
    ) -> dict[str, InstanceKey]:
        """Return the takers that are still at an instance's address, by the id of their hold."""
        catalog = self._node.catalog
        takers = dict[str, InstanceKey]()
        for hold in holds:
            check_id = hold.check.id
            taker_key = self._takers.get(key, {}).get(check_id)
            taker_key = taker_key or await in_slices(_find_taker(catalog, key, check_id))
            record = catalog.find(*key)
            taker = catalog.find(*taker_key) if taker_key else None
            if record and taker and _is_at(taker, record):
                takers[check_id] = key_of(taker)
        return takers

    async def _end_holds(
        self, key: InstanceKey, refusal: _Refusal, holds: list[CheckState], kept: Container[str]
    ) -> None:
        node = self._node
        record = node.catalog.find(*key)
        if record is None or refusal.claims or not node.is_coordinator or node.is_cut_off:
            return

        outdated = [hold for hold in holds if hold.since_ms < refusal.from_ms]
        left = [hold for hold in holds if hold.check.id not in kept and hold not in outdated]
        commands = list[Command]()
        if left:
            # The good results came from the taker, so the instance needs a new one.
            commands += [
                ReportCheck(*key, "", state.check.id, "critical", TAKER_LEFT)
                for state in probes_of(record, node.catalog.checks.own(key))
                if state.status != "critical"
            ]
        commands += [DropCheck(*key, "", hold.check.id) for hold in outdated + left]
        if commands:
            await node.write_own(commands)

    def _problems(self, shows: Shows, _: Shows | None) -> Iterable[NodeProblem]:
        if self._node.is_cut_off:
            return []

        catalog = self._node.catalog
        notes = dict[str, str]()
        for key, takers in self._takers.items():
            record = catalog.find(*key) if key[0] not in notes and shows(key[0]) else None
            if record and any(map(is_hold, catalog.checks.own(key))):
                services = sorted({service for service, _ in takers.values()})
                names = ", ".join(filter(shows, services)) or "another service"
                address = join_host_port(record.instance.host, record.instance.port)
                notes[key[0]] = f"({key[1]}), whose address {address} was registered by {names},"
        return per_service("AddressTaken", "warning", "", _MESSAGE, notes)
