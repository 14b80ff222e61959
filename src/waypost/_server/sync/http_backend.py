"""What the registries with an HTTP API share: connections, errors, and the pace of polling."""

import asyncio
import time
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

import httpx2

from waypost._server.sync.backend import TIMEOUT_S, SingleWrites, for_each
from waypost._server.sync.entries import BackendEntry
from waypost.errors import Rejected, Unauthenticated, Unavailable, WaypostError

POLL_S: Final = 0.5
_PAUSES_PER_READ: Final = 3


class HttpBackend(SingleWrites):
    root = ""
    """The path of the API, unless the URL has one."""
    _http: httpx2.AsyncClient
    headers: dict[str, str]

    @abstractmethod
    async def watch(self) -> None:
        """Like ``follow``, once requests can be made."""

    async def follow(self) -> None:
        self.headers = {"Accept": "application/json"}
        self._tls = self.location.tls_context()
        urls = self.location.urls
        async with httpx2.AsyncClient(
            base_url=urls[self.attempts % len(urls)] + (self.location.path or self.root),
            timeout=httpx2.Timeout(TIMEOUT_S, connect=3),
            verify=self._tls,
            trust_env=False,
        ) as self._http:
            await self.watch()

    async def request(
        self, method: str, path: str, *, accept: tuple[int, ...] = (), **request: Any
    ) -> httpx2.Response:
        """Make a request.  Any status but success and those in ``accept`` raises an error."""
        response = await self._http.request(method, path, headers=self.headers, **request)
        if response.is_success or response.status_code in accept:
            return response
        raise refusal(method, path, response.status_code, response.content)

    async def keep_renewing(
        self, renew: Callable[[BackendEntry], Awaitable[None]], every_s: float
    ) -> None:
        """Renew the leases of the copies that this sync is responsible for."""

        async def renew_present(place: tuple[str, str]) -> None:
            entry = self.services.get(place[0], {}).get(place[1])
            if entry is not None and entry.source == self.copies_from:
                with suppress(Rejected):  # it is gone, which the next read will show
                    await renew(entry)

        while True:
            next_s = time.monotonic() + (every_s if self.is_current else POLL_S)
            if self.is_current:
                places = [(name, key) for name, keys in self.services.items() for key in keys]
                await for_each(places, renew_present)
            await asyncio.sleep(next_s - time.monotonic())


def refusal(method: str, path: str, status: int, body: bytes | bytearray) -> WaypostError:
    """The error for an answer that is no success."""
    text = body[:200].decode(errors="replace").strip()
    message = f"{method} {path} was answered with {status} {text}"
    if status == 401 or (status == 403 and method == "GET"):
        return Unauthenticated(f"{message}: check the token file")
    # Consul and Nacos refuse an invalid instance with 500, too.
    return Unavailable(message) if status == 429 or status > 500 else Rejected(message)


async def paced(read: Callable[[], Awaitable[object]]) -> None:
    """Read once, and then pause: the longer, the more work it was for the registry."""
    began_s = time.monotonic()
    await read()
    await asyncio.sleep(min(max(POLL_S, _PAUSES_PER_READ * (time.monotonic() - began_s)), 10))
