"""The route to a service: the result of its lookup, and the limits on its retries and waits.

Threads update it without a lock, because a lost update affects only one call.
"""

import socket
from collections import deque
from functools import partial
from math import inf
from time import monotonic
from typing import Final

from waypost._base.os.client_thread import client_loop_of
from waypost._base.protocol.calls.destinations import offers_tls
from waypost._client.balance.budget import RetryBudget
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.balance.retries import Wait
from waypost._client.calls import any_loop
from waypost._client.calls.settings import EffectiveSettings
from waypost._client.consumer.service import LiveService, StartedCall
from waypost.errors import WaypostError

# How long to cache a failed service lookup. Without caching, every call to an unknown name would
# block on a new lookup.
LOOKUP_LASTS_S: Final = 5.0


def resolves_in_dns(host: str) -> bool:
    """Return True if the system resolver can resolve the host. This function blocks."""
    try:
        return bool(socket.getaddrinfo(host, None))
    except OSError:
        return False


class Route:
    def __init__(self, service: LiveService) -> None:
        self.service = service

        # Whether a lookup has ever found instances, which proves that the name is a service.
        self.has_had_instances = False

        # The pool's endpoints, and the ids of those that do not declare TLS.
        self._without_tls: tuple[tuple[TrackedEndpoint, ...], frozenset[str]] = (), frozenset()

        # Whether the service name also resolves as a host name in DNS. The DNS lookup is done only
        # if the service has no instances.
        self.is_in_dns = False

        self.error: WaypostError | None = None

        # The time from which a service without instances is looked up again.
        self.next_lookup_at_s = 0.0

        # The settings of the latest call, which save the next one a slower lookup in the router.
        self.settings: EffectiveSettings | None = None

        self.budget = RetryBudget(monotonic())

        # The start of the first wait for an instance since the latest success, or infinity.
        self.first_wait_at_s = inf

        # The attempts whose bodies have ended, and that the pool has yet to learn from. `OpenBody`
        # appends each with its outcome (None if the caller gave up), and the nanoseconds that it
        # waited for the instance (None if they were not measured).
        self.ended: deque[tuple[StartedCall, Outcome | None, int | None]] = deque()

    def load(self, *, dns_name: str | None = None) -> None:
        """Block until the service's instances are loaded.

        If the service has no instances, also look up ``dns_name``, if given, to set ``is_in_dns``.
        """
        try:
            client_loop_of(self.service).wait(self.service.ready())
        except WaypostError as error:
            self.error = error

        if dns_name and not self.service.records:
            self.is_in_dns = resolves_in_dns(dns_name)
        self.next_lookup_at_s = inf if self.is_in_dns else monotonic() + LOOKUP_LASTS_S

    async def catch_up(self, time_left_s: float = 0.0) -> None:
        if any_loop.asyncio_loop() is not None:
            await self.service.freshness.catch_up(time_left_s)
        else:
            await any_loop.to_thread(partial(self.service.freshness.catch_up_blocking, time_left_s))

    async def pause(self, wait: Wait) -> None:
        """Carry out a call's decision to wait, on asyncio or on Trio."""
        if wait.subject == "registry":
            await self.catch_up(wait.seconds)
        else:
            await any_loop.sleep(wait.seconds)

    def ids_without_tls(self) -> frozenset[str]:
        """Return the instances that a call which requires TLS avoids, because they declare none.

        Such an instance may still accept TLS, so it remains a last resort. If the whole pool
        consists of such instances, the result is empty.
        """
        pool = self.service.pool
        endpoints, undeclared = self._without_tls
        if endpoints is not pool.endpoints:
            endpoints = pool.endpoints
            undeclared = frozenset(
                endpoint.id for endpoint in endpoints if not offers_tls(endpoint.instance)
            )
            self._without_tls = endpoints, undeclared
        return undeclared if len(undeclared) < len(endpoints) else frozenset()

    def record_ended(self) -> None:
        """Pass the outcomes in ``ended`` to the pool."""
        while self.ended:
            try:
                started, outcome, waited_ns = self.ended.popleft()
            except IndexError:  # Another thread has taken the last entry.
                return
            self.service.learn(started, outcome, waited_ns)
