"""Decide when the agent's APIs respond from the cache, and when a response may enter it.

A *lookup* is a read that finds services or their instances. The Consul API, DNS and xDS share these
rules:

- A node gets ``STALE_AFTER_S`` to respond if the cache can serve the request.
- During an outage and shortly after it, a worse response does not replace a cached lookup.
- The cache is emptied if the registry has revoked the access of the agent itself. Any other failed
  login of the agent counts as an outage.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

import msgspec

from waypost._compat.agent.cache import Cache
from waypost._compat.agent.cache_entry import DEFAULT_TOKEN_KEY, Entry, Key
from waypost._compat.agent.session import AgentSession
from waypost._protocol.access.identities import sha256_of
from waypost._server.runtime.tasks import cancel_all

_T = TypeVar("_T")

STALE_AFTER_S: Final = 0.5
"""How long to wait for the node if a cached response exists. Some clients give up after 1 s."""
LATE_S: Final = 5.0
"""The timeout of a request that no client waits for.

It need not be shorter, because the agent fails over from a node that hangs before this time.
"""
SETTLE_S: Final = 10.0
"""How long after an outage the catalog may lack providers. They reconnect within a few seconds."""
SAVE_S: Final = 1.0
"""How often the cache is saved, if it has changed."""


class NodeSnapshot(msgspec.Struct, frozen=True, gc=False):
    """What the agent knew about its node when it sent a request.

    These values can change while the request is in flight, and would then not fit the response.
    """

    cluster: str
    """The id of the registry, which a restore from a backup changes."""
    change_counters: bytes
    """How often each service had changed. A new entry records its values as ``Entry.stamp``."""
    is_up_to_date: bool
    """False if the node may lag behind the cluster, and so may lack a new token or grant."""


class Lookups:
    def __init__(self, cache: Cache, session: AgentSession) -> None:
        self.cache = cache
        self._session = session
        self._late: dict[Key, asyncio.Task[Any]] = {}
        """The requests that continue although their clients got a cached response."""

    def find(self, key: Key) -> Entry | None:
        self.honor_revocation()
        return self.cache.use(key)

    def token_key_of(self, token: str) -> bytes:
        """Return the first part of the cache keys for a request with this token.

        A request without a token is sent with the agent's default token, if the agent has one.
        """
        if not token and self._session.default_token():
            return DEFAULT_TOKEN_KEY
        return sha256_of(token)

    def honor_revocation(self) -> None:
        if self._session.is_revoked:
            self.cache.revoke_all()

    def store(self, entry: Entry) -> None:
        """Cache a node's response, unless the agent's access has been revoked."""
        if not self._session.is_revoked:
            self.cache.put(entry)

    def store_unless_worse(self, new: Entry, test_if_empty: Callable[[Entry], bool]) -> bool:
        """Cache a lookup. Return False instead if the client should get the older, cached one.

        Around an outage, a node may wrongly report that a service has no instances, because their
        providers have not reconnected yet or the node has lost data. A cached lookup that has
        instances is then kept. ``test_if_empty`` returns True for an entry without a usable one.
        """
        old = self.cache.get(new.key)
        if old is not None and self._is_protected(old) and not test_if_empty(old):
            has_lost_data = new.cluster != old.cluster or new.revision < old.revision
            if has_lost_data or test_if_empty(new):
                return False

        self.store(new)
        return True

    def _is_protected(self, entry: Entry) -> bool:
        """Return True if a worse response must not replace an entry now.

        That holds for all entries during an outage. For ``SETTLE_S`` after the outage, it still
        holds for the entries that were fetched before the outage ended.
        """
        session = self._session
        if session.reporter.refusal is not None:
            return False  # The agent is out of sync because it is refused, which is no outage.
        if not session.is_in_sync:
            return True

        recovered_at_s = session.sync.synced_at_s
        has_just_recovered = recovered_at_s > time.monotonic() - SETTLE_S
        return has_just_recovered and entry.fetched_s < recovered_at_s

    async def fetch_with_short_timeout(
        self, key: Key, fetch: Callable[[], Coroutine[Any, Any, _T]]
    ) -> _T:
        """Return the result of ``fetch``, or raise ``TimeoutError`` after ``STALE_AFTER_S``.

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
        while True:
            await asyncio.sleep(SAVE_S)
            await self._save(is_last=False)

    async def _save(self, *, is_last: bool) -> None:
        self.honor_revocation()
        await self.cache.save(is_last=is_last)
