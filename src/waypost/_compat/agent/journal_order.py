"""Choose the order in which an agent sends the pending requests of its journal.

The *journal* has the registrations of the agent's clients. An entry is *pending* if the registry
may lack it. Each request is sent with the token that it arrived with, and counts toward an
*account*: the identity behind that token, or the client's address while the identity is unknown.

The functions have these arguments in common:

- ``default_hash`` is the hash of the token that the agent lends to clients without one. A request
  is skipped if it has already failed because that token has expired.
- ``account_of`` returns the account that is now known for a request.
- ``held`` has the tokens whose requests must wait before their next attempt.
"""

from collections.abc import Callable, Container, Iterator

from waypost._compat.agent.journal import Journal
from waypost._compat.agent.journal_entries import KIND_ORDER, Entry
from waypost._compat.agent.tunnels import Request
from waypost._server.tenants import in_turns, is_address


def requests_to_send(
    journal: Journal,
    default_hash: bytes,
    account_of: Callable[[Request], str],
    held: Container[str],
) -> list[Entry]:
    """Return the requests to send, ordered by kind and arrival. The accounts take turns."""
    entries = list[Entry]()
    accounts_by_token = dict[str, str]()
    for token, sendable in _sendable_by_token(journal, default_hash, held):
        entries += sendable

        # A token's entries can have different accounts, if ``update_accounts`` had no room to move
        # all of them. They must keep their order, so they all take the turns of one account.
        first = sendable[0]
        account = account_of(first.request)
        is_identity_known = not is_address(account)
        accounts_by_token[token] = account if is_identity_known else first.account

    entries.sort(key=lambda entry: (KIND_ORDER[entry.kind], entry.arrival_position))
    return in_turns(entries, lambda entry: accounts_by_token[entry.request.token])


def update_accounts(
    journal: Journal,
    default_hash: bytes,
    account_of: Callable[[Request], str],
    held: Container[str],
) -> None:
    """Count the requests to send toward the identities of their tokens, where these are known.

    A request that arrives with a new token during an outage first counts toward its client's
    address, because only a node can name the token's identity.
    """
    for _, sendable in _sendable_by_token(journal, default_hash, held):
        account = account_of(sendable[0].request)
        if is_address(account):
            continue  # The identity is still unknown.
        for entry in sendable:
            if entry.account != account:
                journal.move_if_room(entry, account)


def _sendable_by_token(
    journal: Journal, default_hash: bytes, held: Container[str]
) -> Iterator[tuple[str, list[Entry]]]:
    for token, pending in journal.pending_by_token.items():
        if token in held:
            continue
        entries = pending.values()
        sendable = [entry for entry in entries if not entry.waits_for_new_token(default_hash)]
        if sendable:
            yield token, sendable
