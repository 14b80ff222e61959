"""Keep a dead instance out while another service has its address.

A check passes for any program that listens at its target. A *takeover* is the registration of an
address by another service, the *taker*, after the instance there has refused connections. The
instance then gets a *takeover hold*, which is a critical manual check. A hold is ordinary
replicated state, so it survives restarts and elections, every API shows it, and it works whoever
probes the target. Everybody who may resolve a service can read its checks, so a hold names its
taker only by hashes.

1. Every node follows the log for refusals, and for registrations of their addresses, so that
   another node can take over the work at any time. A registration without checks costs nothing
   extra while no instance refuses connections.
2. The catalog's history shows whether the two services share the address on purpose. It is part of
   every snapshot, so all nodes give the same answer, also after a restart.
3. The node that has the taker's session adds the hold, because only it knows the taker's machine.
   The coordinator does so for a taker without a session, and removes all holds.

Times in milliseconds are cluster times.
"""

import asyncio
import contextvars
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import takewhile
from operator import attrgetter
from typing import Final, NamedTuple

from waypost._net.host_port import join_host_port
from waypost._net.ip import is_loopback, read_address
from waypost._probes.probe import endpoint_of, is_refusal
from waypost._protocol.health_checks import BY_AGENT, DIALLED_KINDS, Check, CheckState
from waypost._protocol.native.commands import Command, DropCheck, PutCheck, ReportCheck
from waypost._protocol.problems import NodeProblem
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.catalog.tables.services import key_of
from waypost._server.indexes import discard_from
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.runtime.chunking import Steps, cooperatively, in_slices
from waypost._server.runtime.problems import Shows, per_service
from waypost._server.transport.allowed_addresses import ANYWHERE, AllowedAddresses
from waypost.errors import WaypostError
from waypost.model import NO_PORT, InstanceKey, Record, Revision, ServiceName

Place = tuple[str, str, int]
"""A site, a host in its canonical spelling, and a port."""
_LOCALHOST = "127.0.0.1"

HOLD_PREFIX: Final = "_address_taken:"
_OUTPUT: Final = (
    "This instance refused connections, and then another service registered its address. "
    "Deregister the instance, or register it again if it is running."
)

START_MS: Final = 10_000
"""The time that a starting program may need between opening its port and registering.

A dead instance's check can pass in that time, so a refusal counts for that long after its end.
"""
TAKER_LEFT: Final = "The other service has left this address. Waiting for the next probe."
"""The output of a check whose last result came from a taker. It counts as a refusal."""

HOLD_DELAY_MS: Final = 1_500
"""The time within which a hold follows a takeover."""

ROUND_NS: Final = 500_000_000
"""How often the holds are reviewed, and failed writes are repeated. A new claim does not wait."""
_MESSAGE: Final = (
    "An instance of {0} gets no calls. It refused connections before that registration. "
    "Deregister it, or register it again if it is running."
)


def _canonical_host(host: str) -> str:
    """Return the same text for all spellings of a host. Names are not resolved."""
    name = str(read_address(host) or host.lower().rstrip("."))
    return _LOCALHOST if name == "localhost" else name


def _place_of(record: Record) -> Place:
    """Return the place to which an instance's calls go."""
    return record.site, _canonical_host(record.instance.host), record.instance.port


def _places_of(record: Record) -> set[Place]:
    """Return the places of an instance's main port and named ports."""
    site, host, port = _place_of(record)
    return {(site, host, each) for each in {port, *record.instance.ports.values()} - {NO_PORT}}


def _is_at(other: Record, record: Record) -> bool:
    """Return True if ``other`` has the address of ``record``, as far as the two records show."""
    nodes = record.instance.node, other.instance.node
    is_elsewhere = is_loopback(record.instance.host) and all(nodes) and nodes[0] != nodes[1]
    return not is_elsewhere and _place_of(record) in _places_of(other)


class _Machines:
    """Finds the machine that a loopback address belongs to, if an instance names no node."""

    def __init__(self, node: Node, allowed: AllowedAddresses) -> None:
        self._node = node
        self._allowed = allowed

    def is_same(self, record: Record, taker: Record, taker_sender: str) -> bool:
        """Return True if the equal addresses of two instances are known to be on one machine.

        ``taker_sender`` is the address that has registered ``taker``, or "" if it is unknown.
        """
        if not is_loopback(record.instance.host):
            return True
        if record.instance.node and taker.instance.node:
            return record.instance.node == taker.instance.node

        own_host = self._allowed.registered_from(_LOCALHOST)
        if is_loopback(own_host):  # Only this machine can reach the registry.
            return True
        # A check whose machine is unknown probes the registry's own loopback.
        names = self._names_of(record, "") or {own_host}
        return not names.isdisjoint(self._names_of(taker, taker_sender))

    def _names_of(self, record: Record, sender: str) -> set[str]:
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


def is_hold(state: CheckState) -> bool:
    return state.check.id.startswith(HOLD_PREFIX)


def _hold_id(key: InstanceKey, taker: InstanceKey) -> str:
    """Return the id of a hold. It includes ``key``, because Consul needs unique ids on a node."""
    return f"{_start_of_id(taker[0])}{_digest(*key, *taker)}"


def _put_hold(key: InstanceKey, taker: InstanceKey) -> PutCheck:
    """Return the command that keeps the instance ``key`` out."""
    check = Check(_hold_id(key, taker), "Address taken", "manual")
    return PutCheck(*key, "", check, "critical", _OUTPUT)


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


def _start_of_id(service: str) -> str:
    return f"{HOLD_PREFIX}{_digest(service)[:4]}"


def _digest(*names: str) -> str:
    return sha256("\0".join(names).encode()).hexdigest()[:12]


class _Claim(NamedTuple):
    """Another service's registration of the address of a refusing instance."""

    revision: Revision
    at_ms: int
    sender: str
    """The address of the client that has registered, or "" if the log does not have it."""
    is_late: bool
    """Whether the instance's checks had already recovered."""


@dataclass(slots=True)
class _Refusal:
    """A period in which an instance has refused connections, and has not registered again."""

    place: Place
    revision: Revision
    registered_ms: int | None
    """When the instance registered again, if it has refused connections ever since."""
    ended_ms: int | None = None
    is_superseded: bool = False
    """Whether the instance has registered again, which ends the refusal at once."""
    claims: dict[InstanceKey, _Claim] = field(default_factory=dict[InstanceKey, _Claim])
    sharers: set[ServiceName] = field(default_factory=set[ServiceName])
    """The services that were found to share the address on purpose."""


class _Refusals:
    """The refusals and holds in one catalog."""

    def __init__(self, catalog: Catalog) -> None:
        self.catalog = catalog
        self.by_key: dict[InstanceKey, _Refusal] = {}
        self.claimed: set[InstanceKey] = set()
        """The instances whose refusal may have claims."""
        self.held: set[InstanceKey] = set()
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
                self._begin(key, _Refusal(_place_of(record), self.catalog.revision, registered_ms))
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
        for place in _places_of(taker):
            for key in self._by_place.get(place, ()):
                refusal = self.by_key[key]
                ended_ms = refusal.ended_ms
                is_recent = ended_ms is None or now_ms - ended_ms <= START_MS
                if is_recent and taker.instance.service not in (key[0], *refusal.sharers):
                    claim = _Claim(index, now_ms, sender, is_late=ended_ms is not None)
                    refusal.claims[key_of(taker)] = claim
                    self.claimed.add(key)

    def _begin(self, key: InstanceKey, refusal: _Refusal) -> None:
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
    _, own_host, own_port = _place_of(record)
    on_own_port = list[CheckState]()
    on_own_host = list[CheckState]()
    for state in states:
        if state.check.kind in DIALLED_KINDS:
            host, port, _ = endpoint_of(state.check)
            if port == own_port:
                on_own_port.append(state)
            elif is_loopback(host) or _canonical_host(host) == own_host:
                on_own_host.append(state)
    return on_own_port or on_own_host  # The latter may be a management port.


def _was_refused(state: CheckState) -> bool:
    return state.status == "critical" and (state.output == TAKER_LEFT or is_refusal(state.output))


class _Past(NamedTuple):
    """What the history says about a service at an address."""

    has_shared: bool
    """Whether it was passing while the other service was there."""
    first_passed: Revision | None
    """The revision at which it first passed, or None if it never has."""
    registered_ms: int
    """The cluster time of its latest new instance, or 0 if that is unknown."""


class _Event(NamedTuple):
    """The state of an instance after a change."""

    revision: Revision
    key: InstanceKey
    is_up: bool
    """Whether the instance is at the address, and passing. The other service may be starting."""
    at_ms: int = 0
    is_new: bool = False
    is_critical: bool = False


def _read_past(
    catalog: Catalog, record: Record, other: ServiceName, before: Revision
) -> Steps[_Past]:
    """Return the past of an instance's service and another one at its address, up to a revision."""
    own = record.instance.service
    events = yield from _events_of(catalog, own, record)
    events += yield from _events_of(catalog, other, record)
    events.sort(key=attrgetter("revision"))

    up = {own: set[InstanceKey](), other: set[InstanceKey]()}
    failed_before = set[InstanceKey]()
    together_since_ms: int | None = None
    has_shared = False
    first_passed = None
    registered_ms = 0
    for event in takewhile(lambda event: event.revision < before, events):
        keys = up[event.key[0]]
        has_failed = event.is_critical and event.key in keys
        if event.is_up:
            keys.add(event.key)
        else:
            keys.discard(event.key)

        if event.is_new and event.key == key_of(record):
            registered_ms = event.at_ms
        if up[own] and first_passed is None:
            first_passed = event.revision

        if up[own] and up[other]:
            if together_since_ms is None:
                together_since_ms = event.at_ms
        elif together_since_ms is not None:
            # A dead instance can pass for a moment between a takeover and its hold.
            is_brief = event.at_ms - together_since_ms < HOLD_DELAY_MS
            was_takeover = is_brief and has_failed and event.key in failed_before
            has_shared = has_shared or not was_takeover
            together_since_ms = None
        if has_failed:
            failed_before.add(event.key)
        yield
    return _Past(has_shared or together_since_ms is not None, first_passed, registered_ms)


def _events_of(catalog: Catalog, service: ServiceName, record: Record) -> Steps[list[_Event]]:
    """Return the changes of a service's instances that have had the address of ``record``."""
    is_own = service == record.instance.service
    events = list[_Event]()
    seen = set[InstanceKey]()
    at_address = set[InstanceKey]()
    current = catalog.records(service)

    for entry in catalog.history.entries(0, service):
        for name, kind, _, row in entry.changes:
            if name != service:
                continue
            changed = unpack(row)
            key = key_of(changed)
            is_there = _is_at(changed, record)
            if is_there:
                at_address.add(key)
                if kind != "up" and key not in seen:
                    events.append(_Event(0, key, is_up=True))  # It is older than the history.
            seen.add(key)
            if key in at_address:
                is_up = is_there and kind != "down" and _is_up(changed, is_own=is_own)
                is_critical = changed.health == "critical"
                events.append(
                    _Event(entry.revision, key, is_up, entry.at_ms, kind == "up", is_critical)
                )
            yield
        yield

    for unchanged in current:
        if key_of(unchanged) not in seen and _is_at(unchanged, record):
            events.append(_Event(0, key_of(unchanged), is_up=True))
        yield
    return events


def _is_up(record: Record, *, is_own: bool) -> bool:
    if is_own:
        return record.health in ("passing", "warning") and not record.suspect
    return record.health != "critical"


class TakeoverGuard:
    """Keeps the holds in the catalog up to date."""

    def __init__(self, registry: NodeRegistry, allowed: AllowedAddresses) -> None:
        self._registry = registry
        self._node = registry.node
        self._machines = _Machines(self._node, allowed)
        self._refusals = _Refusals(self._node.catalog)
        self._is_scanned = False
        """Whether ``_refusals`` includes the checks that its catalog had from the start."""
        self._takers: dict[InstanceKey, dict[str, InstanceKey | None]] = {}
        """The takers of each held instance by check id, as of the latest round."""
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
            self._is_scanned = False
        return self._refusals

    def _on_applied(self, index: Revision, applied: Applied) -> None:
        refusals = self._current()
        was_claimed = bool(refusals.claimed)
        refusals.on_applied(index, applied)
        if refusals.claimed and not was_claimed:
            self._begin_round()

    def _tick(self) -> None:
        node = self._node
        if node.clock() - self._began_ns < ROUND_NS:
            return
        refusals = self._current()
        refusals.expire(refusals.catalog.now_ms)
        if refusals.claimed or refusals.held or self._takers or not self._is_scanned:
            self._begin_round()

    def _begin_round(self) -> None:
        if self._task is None or self._task.done():
            self._began_ns = self._node.clock()
            # The node writes as itself, and not as the client whose write has started the round.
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
        if not self._is_scanned:
            self._is_scanned = True
            async for key in cooperatively(list(refusals.catalog.checks.instances)):
                refusals.review(key)

        # Add holds first, so that an instance is never free between two takers.
        async for key in cooperatively(list(refusals.claimed)):
            with suppress(WaypostError):  # The next round tries again.
                await self._decide_claims(key)

        takers = dict[InstanceKey, dict[str, InstanceKey | None]]()
        async for key in cooperatively(list(refusals.held)):
            takers[key] = await self._find_takers(key)
            with suppress(WaypostError):
                await self._release(key, takers[key])
            refusals.review(key)
        self._takers = takers

    # Adding holds

    async def _decide_claims(self, key: InstanceKey) -> None:
        refusals = self._refusals
        refusal = refusals.by_key.get(key)
        if refusal is None:
            return

        for taker_key, claim in list(refusal.claims.items()):
            record = refusals.catalog.find(*key)
            taker = refusals.catalog.find(*taker_key)
            if record and taker and _is_at(taker, record) and not self._has_hold(key, taker_key):
                if key in refusals.returned or not self._decides_on(taker):
                    continue
                if self._machines.is_same(record, taker, claim.sender):
                    await self._hold_if_taken(record, taker_key, refusal, claim)
            if refusal.claims.get(taker_key) is claim:
                del refusal.claims[taker_key]

        if not refusal.claims and refusals.by_key.get(key) is refusal:
            refusals.claimed.discard(key)

    def _has_hold(self, key: InstanceKey, taker: InstanceKey) -> bool:
        return self._node.catalog.checks.find(key, "", _hold_id(key, taker)) is not None

    def _decides_on(self, taker: Record) -> bool:
        node = self._node
        session = node.catalog.sessions.find(taker.session) if taker.session else None
        is_mine = node.is_coordinator if session is None else session.node == node.name
        return is_mine and not node.is_cut_off

    async def _hold_if_taken(
        self, record: Record, taker: InstanceKey, refusal: _Refusal, claim: _Claim
    ) -> None:
        refusals = self._refusals
        key = key_of(record)
        past = await in_slices(_read_past(refusals.catalog, record, taker[0], claim.revision))
        if past.has_shared:
            refusal.sharers.add(taker[0])
            return
        if _is_starting(past, refusal, claim) or refusals.by_key.get(key) is not refusal:
            return

        await self._registry.write([_put_hold(key, taker)])
        if refusal.is_superseded:  # The instance has registered again during the write.
            await self._registry.write([DropCheck(*key, "", _hold_id(key, taker))])

    # Removing holds

    async def _find_takers(self, key: InstanceKey) -> dict[str, InstanceKey | None]:
        """Return the taker of each of an instance's holds, or None for one that has left."""
        catalog = self._node.catalog
        takers = dict[str, InstanceKey | None]()
        for state in filter(is_hold, catalog.checks.own(key)):
            check_id = state.check.id
            taker_key = self._takers.get(key, {}).get(check_id)
            taker_key = taker_key or await in_slices(_find_taker(catalog, key, check_id))
            record = catalog.find(*key)
            taker = catalog.find(*taker_key) if taker_key else None
            takers[check_id] = taker_key if record and taker and _is_at(taker, record) else None
        return takers

    async def _release(self, key: InstanceKey, takers: dict[str, InstanceKey | None]) -> None:
        node = self._node
        record = node.catalog.find(*key)
        has_returned = key in self._refusals.returned
        ended = [check_id for check_id, taker in takers.items() if has_returned or not taker]
        if record is None or not ended or not node.is_coordinator or node.is_cut_off:
            return

        commands = list[Command]()
        if not has_returned:
            # The good results came from the taker, so the instance needs a new one.
            commands += [
                ReportCheck(*key, "", state.check.id, "critical", TAKER_LEFT)
                for state in probes_of(record, node.catalog.checks.own(key))
                if state.status != "critical"
            ]
        commands += [DropCheck(*key, "", check_id) for check_id in ended]
        await self._registry.write(commands)

    def _problems(self, shows: Shows, _is_private: bool) -> Iterable[NodeProblem]:
        if self._node.is_cut_off:
            return []

        notes = dict[str, str]()
        for key, takers in self._takers.items():
            is_shown = key in self._refusals.held and key[0] not in notes and shows(key[0])
            record = self._node.catalog.find(*key) if is_shown else None
            services = sorted({taker[0] for taker in takers.values() if taker})
            if record and services:
                names = ", ".join(filter(shows, services)) or "another service"
                address = join_host_port(record.instance.host, record.instance.port)
                notes[key[0]] = f"({key[1]}), whose address {address} was registered by {names},"
        return per_service("AddressTaken", "warning", "", _MESSAGE, notes)


def _is_starting(past: _Past, refusal: _Refusal, claim: _Claim) -> bool:
    """Return True if an instance has refused connections only because it had yet to start.

    One program may be registered under two names before it listens, or just after that.
    """
    had_passed = past.first_passed is not None and past.first_passed < refusal.revision
    if had_passed and refusal.registered_ms is None:
        return False
    registered_ms = refusal.registered_ms or past.registered_ms
    return claim.is_late or claim.at_ms - registered_ms <= START_MS
