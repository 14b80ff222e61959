"""Send the pending requests of the journal to the registry.

The accounts take turns. A request that must be retried holds back only the later ones with the same
token, so a tenant that is refused or throttled delays nobody else.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final

from waypost._compat.agent.accounts import Accounts
from waypost._compat.agent.journal import Entry, Journal
from waypost._compat.agent.tunnels import BACKGROUND, Request, has_expired_token, is_outage
from waypost._os.log_limit import LogLimit
from waypost._protocol.access.identities import sha256_of
from waypost._protocol.health_checks import abbreviated
from waypost._protocol.native.agent_wire import AgentEntries
from waypost._server.api.http_server.responses import BufferedResponse
from waypost.errors import Unavailable

log = logging.getLogger("waypost.agent")

ATTEMPTS_MAX: Final = 5
"""The maximum number of attempts for a pending request that fails with status 500.

That status covers temporary and permanent errors, and the token's later requests wait meanwhile.
"""
RETRY_S: Final = 0.9
"""The minimum delay before another attempt, which then follows the next regular report."""
ROUND_MAX: Final = 64
"""The number of requests after which the turns are assigned again, to include new requests."""
LOGGED_MAX: Final = 10
"""The number of rejections that are logged per minute, enough to show their causes."""
_LOOKUP_S: Final = 0.1
"""How long a request waits for the account of its token. It is several round trips."""


class Replay:
    """The task that repeats requests."""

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
        """The latest listing of this machine's instances and checks in the catalog."""
        self._listed_mark = 0
        """The journal's position before that listing was read, or 0 before the first listing."""
        self._held: dict[str, tuple[float, int]] = {}
        """The tokens whose requests wait for a retry, each with a time and a journal position.

        ``resume`` releases a token once the time has passed and the listing is from after the
        position.
        """
        self._rejections = LogLimit(LOGGED_MAX, 60)

    def resume(self, listed: AgentEntries, mark: int) -> None:
        """Continue, now that the journal was compared with a listing from position ``mark``."""
        self._listed = listed
        self._listed_mark = mark

        now_s = time.monotonic()
        self._held = {
            token: (until_s, until_mark)
            for token, (until_s, until_mark) in self._held.items()
            if until_s > now_s or until_mark > mark
        }
        self._is_due.set()

    def would_drop(self, entry: Entry) -> bool:
        """Return True if an entry renews a check that is neither listed nor about to be."""
        return (
            entry.kind == "status"
            and self._listed_mark > 0
            and not self._listed.ttls_ms.get(abbreviated(entry.id))
            and not self._journal.has_changed_since(self._listed_mark, entry.account)
            and not self._journal.has_pending_registration()
        )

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
        return self._journal.pending(default_hash, self._accounts.of, self._held)[:ROUND_MAX]

    async def _send_round(self, entries: list[Entry]) -> None:
        skipped = set[str]()
        for entry in entries:
            token = entry.request.token
            if token in skipped:
                continue

            account = self._accounts.of(entry.request)
            await self._accounts.confirm(entry.request, _LOOKUP_S)
            if account != self._accounts.of(entry.request):
                skipped.add(token)  # Its account may have earlier requests with another token.
                continue

            wait_s = await self._repeat(entry) if entry.is_pending else None
            if wait_s is None:
                self._on_progress()
            else:
                skipped.add(token)
                self._held[token] = time.monotonic() + wait_s, self._journal.mark()

    async def _repeat(self, entry: Entry) -> float | None:
        """Send a request. Return the delay before the next attempt, or None if it has ended.

        Every further attempt also waits for the next call of ``resume``, even with a delay of 0.
        """
        journal = self._journal
        if entry.kind == "status" and entry.has_expired(self._listed):
            if journal.has_changed_since(self._listed_mark, entry.account):
                return 0  # The next listing has a check that was just registered.
            journal.drop(entry)
            return None

        default_hash = sha256_of(self._default_token())
        try:
            response = await self._send(entry.request, BACKGROUND)
        except Unavailable:
            return 0

        status = response.status_code
        if status == 200 or (status == 404 and entry.is_removal):
            journal.confirm(entry, has_effect=status == 200)
            return None
        if is_outage(response) or status == 429:
            return RETRY_S
        if has_expired_token(response) and not entry.request.token:
            entry.expired_hash = default_hash  # The journal skips it until the token is replaced.
            return None

        entry.attempts += 1
        if status >= 500 and entry.attempts < ATTEMPTS_MAX:
            return RETRY_S
        self._log_rejection(entry, response.body.decode(errors="replace"))
        journal.drop(entry)
        return None

    def _log_rejection(self, entry: Entry, why: str) -> None:
        if self._rejections.admit(None, time.monotonic()):
            log.error(
                "The registry rejected the saved %s %.200r. %.500s", entry.kind, entry.id, why
            )
        elif self._rejections.omitted(None) == 1:
            log.error("Further rejections in this minute are not logged.")
