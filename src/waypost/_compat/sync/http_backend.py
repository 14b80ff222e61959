"""Shared code for sync backends that use HTTP: connections, error handling and polling."""

import asyncio
import time
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

import httpx2

from waypost._base.net.host_names import lookup_allowance_s
from waypost._base.os.renewable import Renewable
from waypost._compat.sync.backend import TIMEOUT_S, SingleWrites, for_each
from waypost._compat.sync.entries import BackendEntry
from waypost._compat.sync.location import Location
from waypost.errors import Rejected, Unauthenticated, Unavailable, WaypostError
from waypost.integrations.httpx._deferred_context import DeferredContext

# The minimum pause between polls. A shorter one would sync changes sooner, but would send more
# requests to the registry.
POLL_S: Final = 0.5

# The pause between polls, as a multiple of the time that the last poll took. With this value, the
# sync spends about a quarter of its time polling.
_PAUSES_PER_READ: Final = 3

# The longest pause between polls, so that one slow poll does not delay changes for long.
_PAUSE_S_MAX: Final = 10

# The connection timeout. A short timeout lets the sync quickly try the next server.
CONNECT_S: Final = 3.0


class HttpBackend(SingleWrites):
    """The base class of the backends for registries with an HTTP API."""

    root = ""  # The default base path of the API, used if the URL has no path.
    _http: httpx2.AsyncClient
    headers: dict[str, str]

    def __init__(self, location: Location) -> None:
        super().__init__(location)
        # A watch can outlive a certificate, while each write may need a new connection.
        files = map(location.options.get, ("ca", "cert", "key"))
        self._tls = DeferredContext(Renewable(files, location.tls_context).current)

    @abstractmethod
    async def watch(self) -> None:
        """Keep ``services`` up to date. ``follow`` calls this after creating the HTTP client."""

    async def follow(self) -> None:
        self.headers = {"Accept": "application/json"}
        urls = self.location.urls
        url = httpx2.URL(urls[self.attempts % len(urls)] + (self.location.path or self.root))
        async with httpx2.AsyncClient(
            base_url=url,
            timeout=httpx2.Timeout(TIMEOUT_S, connect=CONNECT_S + lookup_allowance_s(url.host)),
            verify=self._tls,
            trust_env=False,
        ) as self._http:
            await self.watch()

    async def request(
        self, method: str, path: str, *, accept: tuple[int, ...] = (), **request: Any
    ) -> httpx2.Response:
        """Send a request, and raise an error unless its status is 2xx or listed in ``accept``."""
        response = await self._http.request(method, path, headers=self.headers, **request)
        if response.is_success or response.status_code in accept:
            return response
        raise refusal(method, path, response.status_code, response.content)

    async def keep_renewing(
        self, renew: Callable[[BackendEntry], Awaitable[None]], every_s: float
    ) -> None:
        """Renew the leases of the instances that this sync wrote, every ``every_s`` seconds."""

        async def renew_present(place: tuple[str, str]) -> None:
            name, key = place
            entry = self.services.get(name, {}).get(key)
            if entry is not None and entry.source == self.copies_from:
                # Ignore a rejected renewal, which means that the instance no longer exists. The
                # next poll detects the missing instance.
                with suppress(Rejected):
                    await renew(entry)

        while True:
            next_s = time.monotonic() + (every_s if self.is_current else POLL_S)
            if self.is_current:
                names = filter(self.is_selected, self.services)
                places = [(name, key) for name in names for key in self.services[name]]
                await for_each(places, renew_present)
            await asyncio.sleep(next_s - time.monotonic())


def refusal(method: str, path: str, status: int, body: bytes | bytearray) -> WaypostError:
    text = body[:200].decode(errors="replace").strip()
    message = f"{method} {path} returned {status} {text}"
    if status == 401 or (status == 403 and method == "GET"):
        return Unauthenticated(f"{message.rstrip('. ')}. Check the token file.")
    # Treat status 500 as a rejection instead of an outage, because Consul and Nacos return it for
    # invalid instances.
    return Unavailable(message) if status == 429 or status > 500 else Rejected(message)


async def paced(read: Callable[[], Awaitable[object]]) -> None:
    """Call ``read`` once, and then sleep for a time that is proportional to the call's duration."""
    began_s = time.monotonic()
    await read()
    took_s = time.monotonic() - began_s
    pause_s = max(POLL_S, _PAUSES_PER_READ * took_s)
    await asyncio.sleep(min(pause_s, _PAUSE_S_MAX))
