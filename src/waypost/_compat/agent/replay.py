"""Send the registrations that the registry has missed or lost.

Each pending request of the journal is sent with the token that it arrived with. The accounts take
turns, and each can have several tokens. If a request must be retried, only the later requests with
the same token wait for it, so a refused or throttled client delays no other.

The session calls ``resume`` after each heartbeat, with the current listing. A listing is sure to
include the requests that were confirmed before its position.

The functions that choose the order have these arguments in common:

- ``default_hash`` is the hash of the token that the agent lends to clients without one. A request
  is skipped if it has already failed because that token has expired.
- ``account_of`` returns the account that is now known for a request.
- ``held`` has the tokens whose requests must wait before their next attempt.
"""

import asyncio
import enum
import logging
import time
from collections.abc import Awaitable, Callable, Container, Iterator
from typing import Final

import msgspec

from waypost._base.os.log_limit import LogLimit
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.health_checks import abbreviated
from waypost._base.protocol.native.agent_wire import AgentEntries
from waypost._compat.agent.accounts import Accounts
from waypost._compat.agent.journal import KIND_ORDER, Entry, Journal
from waypost._compat.agent.tunnels import BACKGROUND, Request, has_expired_token, is_outage
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.tenants import in_turns, is_address
from waypost.errors import Unavailable

log = logging.getLogger("waypost.agent")

# The maximum number of attempts for a pending request that fails with status 500. That status
# covers temporary and permanent errors, and the token's later requests wait meanwhile.
ATTEMPTS_MAX: Final = 5

# The minimum delay before another attempt. Attempts follow heartbeats, which are 1 s apart, so this
# delay is over in time for the next one.
RETRY_S: Final = 0.9

# The number of requests after which the turns are assigned again, to include new requests.
ROUND_MAX: Final = 64

# The number of rejections that are logged per minute, enough to show their causes.
LOGGED_MAX: Final = 10

# How long to wait for the node to name a token's account. This allows several round trips.
_LOOKUP_S: Final = 0.1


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


class _Outcome(enum.Enum):
    """What follows from an attempt to send a request."""

    # The request is confirmed or dropped, or is set aside until the default token is replaced.
    DONE = enum.auto()
    RETRY_AFTER_LISTING = enum.auto()

    # The request is sent again after the first listing that follows `RETRY_S`.
    RETRY_AFTER_DELAY = enum.auto()


class _Hold(msgspec.Struct, frozen=True):
    """The wait of a token's requests after an attempt that must be repeated."""

    until_s: float
    # The journal's position after the attempt. The next attempt needs a listing from after it.
    position: int

    def is_over(self, now_s: float, listing_position: int) -> bool:
        return now_s >= self.until_s and listing_position >= self.position


class Replay:
    def __init__(
        self,
        journal: Journal,
        accounts: Accounts,
        send: Callable[[Request, str], Awaitable[BufferedResponse]],
        default_token: Callable[[], str],
        on_progress: Callable[[], None],
    ) -> None:
        self._journal = journal
        self._accounts = accounts
        self._send = send
        self._default_token = default_token
        self._on_progress = on_progress
        self._is_due = asyncio.Event()
        self._listed = AgentEntries(instances=[], ttls_ms={}, probed={})

        # The journal's position for the listing in `_listed`, or 0 before the first listing.
        self._listing_position = 0

        self._held: dict[str, _Hold] = {}
        self._rejections = LogLimit(LOGGED_MAX, 60)

    def resume(self, listed: AgentEntries, position: int) -> None:
        """Send the pending requests, now that the journal has been compared with a listing."""
        self._listed = listed
        self._listing_position = position

        now_s = time.monotonic()
        self._held = {
            token: hold for token, hold in self._held.items() if not hold.is_over(now_s, position)
        }
        self._is_due.set()

    def has_pending(self, token: str | None = None) -> bool:
        """Return True if there is a request to send with this token (None: with any token)."""
        return self._journal.has_pending(sha256_of(self._default_token()), token)

    def would_drop(self, entry: Entry) -> bool:
        """Return True if an entry updates the status of a TTL check that is known not to exist."""
        has_listing = self._listing_position > 0
        if entry.kind != "status" or not has_listing:
            return False

        is_ttl_check_listed = bool(self._listed.ttls_ms.get(abbreviated(entry.id)))
        if is_ttl_check_listed:
            return False

        may_be_listed_soon = (
            self._journal.has_changed_since(self._listing_position, entry.account)
            or self._journal.has_pending_registration()
        )
        return not may_be_listed_soon

    async def run(self) -> None:
        """Send the pending requests after each call of ``resume``, until the task is canceled."""
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            while entries := self._next_round():
                await self._send_round(entries)
                await asyncio.sleep(0)

            try:
                await self._journal.save()
            except OSError as error:
                log.debug("Cannot save the registrations: %s", error)

    def _next_round(self) -> list[Entry]:
        default_hash = sha256_of(self._default_token())
        update_accounts(self._journal, default_hash, self._accounts.of, self._held)
        entries = requests_to_send(self._journal, default_hash, self._accounts.of, self._held)
        return entries[:ROUND_MAX]

    async def _send_round(self, entries: list[Entry]) -> None:
        skipped_tokens = set[str]()
        for entry in entries:
            token = entry.request.token
            if token in skipped_tokens:
                continue

            if await self._learns_new_account(entry.request):
                # This round was ordered by the token's previous account. The new account may have
                # earlier requests with another token, so leave this one to the next round.
                skipped_tokens.add(token)
                continue

            if not entry.is_pending:  # The entry was replaced or dropped during this round.
                self._on_progress()
                continue

            outcome = await self._repeat(entry)
            if outcome is _Outcome.DONE:
                self._on_progress()
            else:
                skipped_tokens.add(token)
                delay_s = RETRY_S if outcome is _Outcome.RETRY_AFTER_DELAY else 0.0
                self._held[token] = _Hold(time.monotonic() + delay_s, self._journal.next_position())

    async def _learns_new_account(self, request: Request) -> bool:
        """Look up the account of a request's token, and return True if it has changed."""
        before = self._accounts.of(request)
        await self._accounts.confirm(request, _LOOKUP_S)
        return self._accounts.of(request) != before

    async def _repeat(self, entry: Entry) -> _Outcome:
        """Send a request, and record the result in the journal."""
        journal = self._journal
        if entry.kind == "status" and entry.has_expired(self._listed):
            if journal.has_changed_since(self._listing_position, entry.account):
                return _Outcome.RETRY_AFTER_LISTING  # The check may be too new for the listing.
            journal.drop(entry)
            return _Outcome.DONE

        default_hash = sha256_of(self._default_token())
        try:
            response = await self._send(entry.request, BACKGROUND)
        except Unavailable:
            return _Outcome.RETRY_AFTER_LISTING

        status = response.status_code
        if status == 200 or (status == 404 and entry.is_removal):
            journal.confirm(entry, has_effect=status == 200)
            return _Outcome.DONE
        if is_outage(response) or status == 429:
            return _Outcome.RETRY_AFTER_DELAY

        uses_default_token = not entry.request.token
        if uses_default_token and has_expired_token(response):
            # The entry stays pending, but the journal skips it until the token is replaced.
            entry.expired_hash = default_hash
            return _Outcome.DONE

        entry.attempts += 1
        if status >= 500 and entry.attempts < ATTEMPTS_MAX:
            return _Outcome.RETRY_AFTER_DELAY
        self._log_rejection(entry, response.body.decode(errors="replace"))
        journal.drop(entry)
        return _Outcome.DONE

    def _log_rejection(self, entry: Entry, why: str) -> None:
        if self._rejections.admit(None, time.monotonic()):
            log.error(
                "The registry rejected the saved %s %.200r. %.500s", entry.kind, entry.id, why
            )
        elif self._rejections.omitted(None) == 1:
            log.error("Further rejections in this minute are not logged.")
