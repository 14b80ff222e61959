"""Add and remove holds, and report them as problems.

The node that has the taker's session adds the hold, because only it knows the taker's machine. The
coordinator does so for a taker without a session, and removes all holds.
"""

import asyncio
import contextvars
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from waypost._net.host_port import join_host_port
from waypost._protocol.native.commands import Command, DropCheck, ReportCheck
from waypost._protocol.problems import NodeProblem
from waypost._server.catalog.state import Applied
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.checks.takeovers.holds import find_taker, hold_id, is_hold, put_hold
from waypost._server.features.checks.takeovers.places import Machines, is_at
from waypost._server.features.checks.takeovers.refusals import (
    START_MS,
    TAKER_LEFT,
    Claim,
    Refusal,
    Refusals,
    probes_of,
)
from waypost._server.features.checks.takeovers.sharing import Past, read_past
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.runtime.chunking import cooperatively, in_slices
from waypost._server.runtime.problems import Shows, per_service
from waypost._server.transport.allowed_addresses import AllowedAddresses
from waypost.errors import WaypostError
from waypost.model import InstanceKey, Record, Revision

ROUND_NS: Final = 500_000_000
"""How often the holds are reviewed, and failed writes are repeated. A new claim does not wait."""
_MESSAGE: Final = (
    "An instance of {0} gets no calls. It refused connections before that registration. "
    "Deregister it, or register it again if it is running."
)


class TakeoverGuard:
    """Keeps the holds in the catalog up to date."""

    def __init__(self, registry: NodeRegistry, allowed: AllowedAddresses) -> None:
        self._registry = registry
        self._node = node = registry.node
        self._machines = Machines(node, allowed)
        self._refusals = Refusals(node.catalog)
        self._is_scanned = False
        """Whether ``_refusals`` includes the checks that its catalog had from the start."""
        self._takers: dict[InstanceKey, dict[str, InstanceKey | None]] = {}
        """The takers of each held instance by check id, as of the latest round."""
        self._task: asyncio.Task[None] | None = None
        self._began_ns = 0

        node.observers.on_applied.append(self._on_applied)
        node.on_tick.append(self._tick)
        node.on_stop.append(self._close)
        node.problems.add_filtered(self._problems)
        self._begin_round()

    def _current(self) -> Refusals:
        """Return the refusals, which begin again when a snapshot replaces the catalog."""
        if self._refusals.catalog is not self._node.catalog:
            self._refusals = Refusals(self._node.catalog)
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
            if record and taker and is_at(taker, record) and not self._has_hold(key, taker_key):
                if key in refusals.returned or not self._decides_on(taker):
                    continue
                if self._machines.is_same(record, taker, claim.sender):
                    await self._hold_if_taken(record, taker_key, refusal, claim)
            if refusal.claims.get(taker_key) is claim:
                del refusal.claims[taker_key]

        if not refusal.claims and refusals.by_key.get(key) is refusal:
            refusals.claimed.discard(key)

    def _has_hold(self, key: InstanceKey, taker: InstanceKey) -> bool:
        return self._node.catalog.checks.find(key, "", hold_id(key, taker)) is not None

    def _decides_on(self, taker: Record) -> bool:
        node = self._node
        session = node.catalog.sessions.find(taker.session) if taker.session else None
        is_mine = node.is_coordinator if session is None else session.node == node.name
        return is_mine and not node.is_cut_off

    async def _hold_if_taken(
        self, record: Record, taker: InstanceKey, refusal: Refusal, claim: Claim
    ) -> None:
        refusals = self._refusals
        key = key_of(record)
        past = await in_slices(read_past(refusals.catalog, record, taker[0], claim.revision))
        if past.has_shared:
            refusal.sharers.add(taker[0])
            return
        if _is_starting(past, refusal, claim) or refusals.by_key.get(key) is not refusal:
            return

        await self._registry.write([put_hold(key, taker)])
        if refusal.is_superseded:  # The instance has registered again during the write.
            await self._registry.write([DropCheck(*key, "", hold_id(key, taker))])

    # Removing holds

    async def _find_takers(self, key: InstanceKey) -> dict[str, InstanceKey | None]:
        """Return the taker of each of an instance's holds, or None for one that has left."""
        catalog = self._node.catalog
        takers = dict[str, InstanceKey | None]()
        for state in filter(is_hold, catalog.checks.own(key)):
            check_id = state.check.id
            taker_key = self._takers.get(key, {}).get(check_id)
            taker_key = taker_key or await in_slices(find_taker(catalog, key, check_id))
            record = catalog.find(*key)
            taker = catalog.find(*taker_key) if taker_key else None
            takers[check_id] = taker_key if record and taker and is_at(taker, record) else None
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


def _is_starting(past: Past, refusal: Refusal, claim: Claim) -> bool:
    """Return True if an instance has refused connections only because it had yet to start.

    One program may be registered under two names before it listens, or just after that.
    """
    had_passed = past.first_passed is not None and past.first_passed < refusal.revision
    if had_passed and refusal.registered_ms is None:
        return False
    registered_ms = refusal.registered_ms or past.registered_ms
    return claim.is_late or claim.at_ms - registered_ms <= START_MS
