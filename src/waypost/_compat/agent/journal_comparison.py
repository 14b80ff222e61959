"""Compare an agent's journal with a *listing* of what the catalog has on this machine.

The journal has the latest request about each service, check and maintenance flag (the request's
*subject*). A request either registers or removes its subject, and is *pending* until the registry
confirms it. There are two cases:

- The agent's session is new, so the registry may have lost anything. ``repeat_all`` makes the
  requests pending again. That includes removals, because a restored backup may have their subjects.
- The session is unchanged, so the listing is right. ``drop_obsolete`` forgets the requests that it
  contradicts, so that the agent never undoes a removal by an operator or by a failing check.

The removal of an *inline* check needs special care. Say that a client registers the service "web"
with a check in the same request, and later removes only that check. Repeating the registration of
"web" would bring the check back. The removal is therefore kept, and is repeated afterward.
"""

from typing import Final

from waypost._compat.agent.journal import Journal
from waypost._compat.agent.journal_entries import Entry, ListedSubjects
from waypost._protocol.native.agent_wire import AgentEntries
from waypost._server.tenants import in_turns

REMOVALS_BYTES_MAX: Final = 256 << 10
"""The space for confirmed removals, which fits about 400. Containers rarely reuse their ids."""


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
