"""Decide when the agent's APIs respond from the cache, and keep the cache current.

- A node gets ``STALE_AFTER_S`` to respond if the cache can serve the request.
- During an outage and shortly after it, a worse response does not replace a cached one.
- An entry is refreshed in the background when its service has changed, so that a name which was
  looked up long before an outage does not resolve to the instances of an earlier deployment.
- Only a confirmed revocation empties the cache. Any other failed login is an outage.

The ``cache`` module defines an entry's owner and its stamp.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeVar

from waypost._compat.agent.cache import DEFAULT_OWNER, Cache, Entry, Key
from waypost._compat.agent.session import AgentSession
from waypost._protocol.access.identities import sha256_of
from waypost._protocol.native.change_counters import stamp_of
from waypost._server.runtime.tasks import cancel_all
from waypost._server.tenants import account_at, in_turns, is_address
from waypost.errors import WaypostError

log = logging.getLogger("waypost.agent")

_T = TypeVar("_T")

STALE_AFTER_S: Final = 0.5
"""How long to wait for the node if a cached response exists. Some clients give up after 1 s."""
LATE_S: Final = 5.0
"""The timeout of a request that no client waits for. The agent leaves a hung node sooner."""
SETTLE_S: Final = 10.0
"""How long after an outage the catalog may lack providers. They reconnect within a few seconds."""
TICK_S: Final = 1.0
"""How often the cache is saved and checked for outdated entries, which is once per report."""
REFRESHES_PER_TICK: Final = 5
"""The limit on refreshes. After a failover, all agents of a node refresh all of their entries."""
REFRESH_BYTES_PER_S: Final = 512 << 10
"""The limit on refreshed data, so that a large service that changes constantly costs little."""
RETRY_TICKS: Final = 3
"""The delay before a failed refresh is repeated, which leaves room for the other entries."""
AGE_S_MAX: Final = 300.0
"""The age at which any entry is refreshed, because the change counters cover only services."""
SCAN_S: Final = 10.0
"""How often the ages of the entries are checked. It is short compared with ``AGE_S_MAX``."""
UNUSED_S: Final = 7 * 86_400.0
"""How long an entry stays without a request. A connection pool can run for days on one lookup."""

Refresh = Callable[[Entry], Awaitable[None]]


class Lookups:
    """The cache of one agent, with the rules that its APIs share."""

    def __init__(self, cache: Cache, session: AgentSession) -> None:
        self.cache = cache
        self._session = session
        self._late: dict[Key, asyncio.Task[Any]] = {}
        """The requests that continue although their clients got a cached response."""

    def find(self, key: Key) -> Entry | None:
        """Return the entry for a client's request."""
        self.honor_revocation()
        return self.cache.use(key)

    def owner_of(self, token: str) -> bytes:
        """Return the owner of the entries for a request's own token, which may be ""."""
        return DEFAULT_OWNER if not token and self._session.default_token() else sha256_of(token)

    def honor_revocation(self) -> None:
        """Empty the cache if the agent's access has been revoked."""
        if self._session.is_revoked:
            self.cache.revoke(self.cache)

    def store(self, entry: Entry, is_empty: Callable[[Entry], bool] | None = None) -> bool:
        """Store a node's response. Return False instead if the cached one is more credible.

        That can apply only to a lookup, for which ``is_empty`` must return True if a response has
        no usable instance.
        """
        old = self._protected(entry.key)
        if is_empty is not None and old is not None and not is_empty(old):
            has_lost_data = entry.cluster != old.cluster or entry.revision < old.revision
            if has_lost_data or is_empty(entry):
                return False

        if not self._session.is_revoked:
            self.cache.put(entry)
        return True

    def _protected(self, key: Key) -> Entry | None:
        """Return an entry if it predates the end of an outage that is current or very recent."""
        session = self._session
        entry = self.cache.get(key)
        if entry is None or session.refusal is not None:
            return None
        if not session.is_in_sync:
            return entry

        has_just_recovered = session.synced_s > time.monotonic() - SETTLE_S
        predates_recovery = entry.fetched_s < session.synced_s
        return entry if has_just_recovered and predates_recovery else None

    async def promptly(self, key: Key, fetch: Callable[[], Coroutine[Any, Any, _T]]) -> _T:
        """Return the result of a request to the node, or raise ``TimeoutError`` if it is late.

        One late request per entry continues, so that a slow node still updates the cache. No other
        request for that entry is sent meanwhile.
        """
        if key in self._late:
            raise TimeoutError

        task = asyncio.get_running_loop().create_task(fetch())
        try:
            await asyncio.wait([task], timeout=STALE_AFTER_S)
            if not task.done():
                raise TimeoutError
        except BaseException:
            self._leave_running(key, task)
            raise
        return task.result()

    def _leave_running(self, key: Key, task: "asyncio.Task[Any]") -> None:
        """Let a late request continue for ``LATE_S``, or cancel it if the entry has one already."""
        is_first = self._late.setdefault(key, task) is task
        timeout_s = LATE_S if is_first else 0
        timer = asyncio.get_running_loop().call_later(timeout_s, task.cancel)

        def end(_: object) -> None:
            timer.cancel()
            if is_first:
                del self._late[key]
            if not task.cancelled():
                task.exception()  # No client waits for the error.

        task.add_done_callback(end)

    async def stop(self) -> None:
        """End the late requests, and save the cache."""
        await cancel_all(self._late.values())
        await self._save(is_last=True)

    async def keep_saved(self) -> None:
        """Save the cache after each change until the task is canceled."""
        while True:
            await asyncio.sleep(TICK_S)
            await self._save(is_last=False)

    async def _save(self, *, is_last: bool) -> None:
        self.honor_revocation()
        await self.cache.save(is_last=is_last)

    async def keep_current(self, refresh: Refresh) -> None:
        """Pass each outdated entry to ``refresh`` until the task is canceled."""
        session = self._session
        # The next three variables describe the latest scan for outdated entries.
        scanned_changes = b""
        scanned_token = ""
        scanned_s = 0.0
        outdated: list[Entry] = []

        while True:
            await asyncio.sleep(TICK_S)
            changes = session.changes
            token = session.default_token()
            now_s = time.monotonic()
            if not session.is_in_sync:
                continue

            has_changed = changes != scanned_changes or token != scanned_token
            if outdated or has_changed or now_s - scanned_s > SCAN_S:
                if token != scanned_token:
                    self._outdate_default_token(is_replaced=bool(scanned_token))
                outdated = self._outdated(now_s)
                scanned_changes = changes
                scanned_token = token
                scanned_s = now_s

            # Skip the entries whose refresh was attempted in the last few ticks.
            retry_s = now_s - RETRY_TICKS * TICK_S
            due = [entry for entry in outdated if entry.attempted_s <= retry_s]
            for entry in due[:REFRESHES_PER_TICK]:
                if self.cache.get(entry.key) is entry:
                    await _try_refresh(refresh, entry)
                    entry.attempted_s = time.monotonic()
                    await asyncio.sleep(len(entry.body) / REFRESH_BYTES_PER_S)

    def _outdate_default_token(self, *, is_replaced: bool) -> None:
        """Repeat the lookups with a new default token, which may have other grants."""
        for entry in self.cache:
            if entry.uses_default_token:
                entry.stamp = b""
                # An entry without a request is never refreshed, so it must not outlive its token.
                if is_replaced and not entry.request:
                    self.cache.drop(entry.key)

    def _outdated(self, now_s: float) -> list[Entry]:
        """Drop the unused entries, and return the outdated ones in the order of their refresh.

        The accounts take turns, so one tenant cannot delay the others, and a revocation is noticed
        soon. Of the entries that are merely old, only one is returned.
        """
        changes = self._session.changes
        cache = self.cache
        changed: list[Entry] = []
        old: list[Entry] = []
        for entry in sorted(cache, key=lambda entry: (entry.is_disposable, entry.checked_s)):
            if now_s - entry.used_s > UNUSED_S:
                cache.drop(entry.key)
            elif not cache.can_refresh(entry):
                continue
            elif entry.stamp != stamp_of(changes, entry.counters):
                changed.append(entry)
            elif now_s - entry.checked_s > AGE_S_MAX:
                old.append(entry)
        return [*in_turns(changed, _turn_of, lambda entry: entry.size), *old[:1]]


async def _try_refresh(refresh: Refresh, entry: Entry) -> None:
    try:
        async with asyncio.timeout(LATE_S):
            await refresh(entry)
    except (TimeoutError, WaypostError):
        pass
    except Exception:  # A client chose the request, so it must not be able to stop the agent.
        log.exception("The refresh of a cached response failed unexpectedly.")


def _turn_of(entry: Entry) -> str:
    # Lookups of unknown names take their turns together, so that many addresses gain nothing.
    return account_at("") if entry.is_disposable and is_address(entry.account) else entry.account
