"""Find out which registrations the registry lacks, and decide when the agent is in sync.

After each heartbeat, the agent compares its journal with the listing. ``Replay`` then sends what
the registry lacks.

A listing is already slightly old when it arrives. The agent therefore notes the journal's position
before each heartbeat, as the listing's position. A request that the registry has confirmed after
that position may be missing from the listing.

A request either registers or removes its subject. The comparison has two cases:

- The agent's session is new, so the registry may have lost anything. ``repeat_all`` makes the
  requests pending again. That includes removals, because a restored backup may have their subjects.
- The session is unchanged, so the listing is right. ``drop_obsolete`` forgets the requests that it
  contradicts, so that the agent never undoes a removal by an operator or by a failing check.

The removal of a check that came with its service needs special care. Say that a client registers
the service "web" with a check in the same request, and later removes only that check. Repeating the
registration of "web" would bring the check back. The removal is therefore kept, and is repeated
afterward.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from waypost._base.protocol.native import agent_wire
from waypost._base.protocol.native.agent_wire import AgentEntries
from waypost._compat.agent.checks import CheckExchange
from waypost._compat.agent.connections import ExtraConnection, NodeConnections
from waypost._compat.agent.journal import Entry, Journal, ListedSubjects
from waypost._compat.agent.replay import Replay
from waypost._compat.agent.reporter import Reporter
from waypost._compat.agent.sync_state import Phase, SyncState
from waypost._server.tenants import in_turns

# The space for confirmed removals, which fits about 400. Containers rarely reuse their ids.
REMOVALS_BYTES_MAX: Final = 256 << 10

# The maximum rate of listings, which bounds a node's work if checks change constantly.
LISTED_BYTES_PER_S: Final = 4 << 20

# The maximum rate of comparing journal entries with listings. It takes a tenth of a core.
RECONCILED_PER_S: Final = 50_000

# How long pending registrations keep the agent out of sync. Hundreds are sent in this time.
CATCH_UP_S: Final = 2.0

_CATCHING_UP: Final = "The agent is sending its registrations to the registry."


def repeat_all(journal: Journal, listing: AgentEntries, machine: str) -> None:
    """Make all entries pending, except for the removals that have nothing left to remove."""
    listed = ListedSubjects(listing, machine)
    registered = {(entry.kind, entry.id) for entry in journal if not entry.is_removal}
    for entry in journal:
        if not entry.is_removal:
            journal.set_pending(entry, is_pending=True)
            continue

        # Repeating a registration brings back its subject, and a service's inline checks.
        may_come_back = entry.is_inline or (entry.kind, entry.id) in registered
        if may_come_back or listed.has_subject_of(entry):
            journal.set_pending(entry, is_pending=True)


def drop_obsolete(
    journal: Journal, listing: AgentEntries, machine: str, listing_position: int
) -> None:
    """Drop the confirmed entries that the listing contradicts, and the oldest removals.

    The listing is sure to include the confirmations up to the journal's ``listing_position``.
    """
    listed = ListedSubjects(listing, machine)
    tokens_with_services = {
        entry.request.token for entry in journal if entry.kind == "service" and not entry.is_removal
    }

    droppable_removals: list[Entry] = []
    newest_first = reversed(list(journal))
    for entry in newest_first:
        if entry.is_pending or entry.confirmation_position > listing_position:
            continue  # The listing may not show this entry's effect yet.

        if _is_obsolete(entry, listing, listed):
            journal.drop(entry)
        elif entry.is_inline and entry.request.token in tokens_with_services:
            continue  # One of the token's services may have this check in its registration.
        elif entry.is_removal:
            droppable_removals.append(entry)

    _limit_removals(journal, droppable_removals)


def _is_obsolete(entry: Entry, listing: AgentEntries, listed: ListedSubjects) -> bool:
    """Return True if a confirmed entry no longer describes the state of the catalog."""
    if entry.kind == "status":
        return entry.has_expired(listing)
    if entry.is_removal:
        return listed.has_subject_of(entry)  # The subject has been registered again.
    return not listed.has_subject_of(entry)  # The subject has been removed.


def _limit_removals(journal: Journal, newest_first: list[Entry]) -> None:
    """Drop the removals beyond ``REMOVALS_BYTES_MAX``. The accounts share that space equally."""
    removals = in_turns(
        newest_first, account_of=lambda entry: entry.account, size_of=lambda entry: entry.size
    )
    size = 0
    for entry in removals:
        size += entry.size
        if size > REMOVALS_BYTES_MAX:
            journal.drop(entry)


class Reconciler:
    def __init__(
        self,
        *,
        machine: str,
        connections: NodeConnections,
        reporter: Reporter,
        checks: CheckExchange,
        journal: Journal,
        replay: Replay,
        sync: SyncState,
        on_in_sync: Callable[[], None],
    ) -> None:
        self._machine = machine
        self._connections = connections
        self._reporter = reporter
        self._checks = checks
        self._journal = journal
        self._replay = replay
        self._sync = sync
        self._on_in_sync = on_in_sync
        self._listing = agent_wire.AgentEntries(instances=[], ttls_ms={}, probed={})
        self._listing_version = b""

    async def run(self) -> None:
        """Fetch the listing if it has changed, and reconcile the journal, after each heartbeat."""
        reporter = self._reporter
        extra = self._connections.add_extra()
        while True:
            await reporter.has_new_response.wait()
            reporter.has_new_response.clear()
            state = reporter.response
            position = reporter.response_position
            if state is None:
                continue  # The agent has moved to another node since that response.

            fetching_pause_s = 0.0
            if state.version != self._listing_version:
                size = await self._update_listing(extra, state)
                if size is None:
                    continue
                fetching_pause_s = size / LISTED_BYTES_PER_S

            self._reconcile(state.session, position)
            comparing_pause_s = len(self._journal) / RECONCILED_PER_S
            await asyncio.sleep(fetching_pause_s + comparing_pause_s)

    async def _update_listing(
        self, extra: ExtraConnection, state: agent_wire.AgentState
    ) -> int | None:
        """Fetch the listing and return its size in bytes, or None if no usable one has arrived."""
        connection = self._connections.main
        body = await self._checks.fetch_listing(extra, self._machine)
        if body is None or connection is not self._connections.main:
            return None

        listing = agent_wire.decode_agent_entries(body)
        if listing.session != state.session:
            # The machine was removed after the heartbeat. The listing lacks its services, so a
            # comparison under the old session would drop them from the journal.
            return None

        self._listing = listing
        self._listing_version = state.version
        self._checks.use_listing(listing)
        return len(body)

    def _reconcile(self, session_id: str, position: int) -> None:
        """Compare the journal with the listing, and start to send what the registry lacks."""
        journal = self._journal
        journal.forget_changes_until(position)  # The listing includes those changes.
        is_new_session = journal.use_session(session_id)
        if is_new_session:
            # The registry may have lost the registrations together with the old session.
            repeat_all(journal, self._listing, self._machine)
            if self._replay.has_pending():
                self._sync.lose(_CATCHING_UP)
        else:
            drop_obsolete(journal, self._listing, self._machine, position)

        if self._reporter.is_session_open and self._sync.phase is Phase.OUT_OF_SYNC:
            self._sync.start_catching_up(_CATCHING_UP)
        self._replay.resume(self._listing, position)
        self.finish_catching_up()

    def finish_catching_up(self) -> None:
        """Declare the agent in sync if no registration is pending, or ``CATCH_UP_S`` has passed."""
        if self._sync.phase is not Phase.CATCHING_UP or self._connections.tunnels is None:
            return

        has_timed_out = time.monotonic() - self._sync.catching_up_since_s >= CATCH_UP_S
        if has_timed_out or not self._replay.has_pending():
            self._sync.finish_catching_up()
            self._on_in_sync()
