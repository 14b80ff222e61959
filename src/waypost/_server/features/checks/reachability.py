"""Test whether this node can connect to the address that a provider advertises.

New deployments often advertise an address that is unreachable from other machines, such as
127.0.1.1 from /etc/hosts or a container's internal address. Each test opens one connection. Only
registered addresses are tested, and both the rate and the concurrency of tests are limited. Each
tenant has a share of both.

A native client requests a test after it has registered, and logs the result. An HTTP client cannot
be called back, so ``BackgroundTests`` retains a failure until the client's next request.
``Reachability`` keeps a list of failures for another purpose: the diagnostics repeat those tests,
to show the services that stay unreachable.

``seen_as`` is the address from which the provider's own connection has come.
"""

import asyncio
import contextlib
import contextvars
import logging
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

from waypost._base.net.host_port import join_host_port
from waypost._base.net.os_errors import failure_reason
from waypost._base.protocol.native.provider_wire import Verified
from waypost._client.probes.dialing import NotDialled
from waypost._client.probes.probe_timeout import probe_timeout
from waypost._server.registry.sessions.port_evidence import PortState
from waypost._server.runtime.locks import Slots
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.tenants import SharedLimit
from waypost._server.transport.dialer import Dialer
from waypost.model import NO_PORT, Instance, InstanceKey

log = logging.getLogger("waypost.health_checks")

# The timeout for a test connection. A reachable host on the same network responds much faster.
DIAL_TIMEOUT_S: Final = 1.0

# The maximum number of concurrent test connections. The limit prevents the node from running out of
# file descriptors when many providers restart together. A single tenant gets half.
_DIALS_AT_ONCE_MAX: Final = 128

# The maximum number of requested tests per second, which take a few percent of a core.
TESTS_PER_S_MAX: Final = 100

# The time between the starts of background tests, which then take less than 1% of a core.
BACKGROUND_INTERVAL_S: Final = 0.1

# The maximum number of queued background tests, which take 100 s. Further addresses are skipped.
# Providers that start together usually share their configuration, so a sample reveals a mistake.
QUEUED_MAX: Final = 1_000

# The maximum number of unfinished tests and unreported failures. Some providers never return.
_RETAINED_MAX: Final = 2 * QUEUED_MAX


class _FailedTest(NamedTuple):
    """The arguments with which a failed test can be repeated."""

    host: str
    port: int
    seen_as: str
    account: str


class Reachability:
    """Opens test connections to advertised addresses."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._slots = Slots(SharedLimit(_DIALS_AT_ONCE_MAX))
        self._second_ends_s = 0.0
        # The tests that each account has requested. The count restarts at `_second_ends_s`.
        self._this_second = SharedLimit(TESTS_PER_S_MAX)
        # The arguments of each instance's failed test, the least recently tested first.
        self._failed: dict[InstanceKey, _FailedTest] = {}

    async def test_instance(
        self, key: InstanceKey, host: str, port: int, seen_as: str, account: str
    ) -> Verified:
        """Test an instance's address, and retain a failure for ``repeat_failed``."""
        result = await self.test(host, port, seen_as, account)
        self.forget(key)
        if not result.reachable and port != NO_PORT and len(self._failed) < _RETAINED_MAX:
            self._failed[key] = _FailedTest(host, port, seen_as, account)
        return result

    async def repeat_failed(self, count: int) -> list[InstanceKey]:
        """Repeat the ``count`` oldest failed tests, and return all instances with a failure."""
        await asyncio.gather(*map(self._repeat, islice(self._failed, count)))
        return list(self._failed)

    def has_failed(self, instance: Instance) -> bool:
        """Return True if a retained failure is about an instance's current address."""
        test = self._failed.get((instance.service, instance.id))
        return test is not None and (test.host, test.port) == (instance.host, instance.port)

    def forget(self, key: InstanceKey) -> None:
        self._failed.pop(key, None)

    async def _repeat(self, key: InstanceKey) -> None:
        """Repeat a failed test, and forget the failure if the port is now open."""
        test = self._failed.pop(key, None)
        if test is not None:
            self._failed[key] = test  # It is now the most recently tested one.
            if await self.port_state(test.host, test.port, test.seen_as, test.account) == "open":
                self.forget(key)

    async def test(self, host: str, port: int, seen_as: str, account: str = "") -> Verified:
        """Try to connect to ``host:port`` on behalf of the client at ``seen_as``.

        Raises:
            NotDialled: This node is too busy, or may not connect to the address for that client.
        """
        hint = (
            f" The provider connects from {seen_as}. Did you mean that address?"
            if seen_as and seen_as != host
            else " Check that the provider is listening and that no firewall blocks the port."
        )

        target = join_host_port(host, port)
        self.require_room(account)
        self._this_second.add(account)

        try:
            await self._dial(host, port, seen_as, account)
        except TimeoutError:
            return Verified(False, f"{target} did not respond within 1 s.{hint}", seen_as)
        except OSError as error:
            why = failure_reason(error)
            return Verified(False, f"Cannot connect to {target} ({why}).{hint}", seen_as)
        # UnicodeError means that the host name is not valid in IDNA (RFC 5891, section 4.4).
        except UnicodeError as error:
            return Verified(False, f"{target} is not a valid host name ({error}).{hint}", seen_as)
        return Verified(True, "", seen_as)

    async def port_state(self, host: str, port: int, seen_as: str, account: str) -> PortState:
        """Return how ``host:port`` responds to a connection on behalf of a client.

        Unlike ``test``, this does not count toward ``TESTS_PER_S_MAX``, so clients that request
        many tests cannot block it. The caller must limit its own rate.
        """
        try:
            await self._dial(host, port, seen_as, account)
        except ConnectionRefusedError:
            return "closed"
        except OSError, UnicodeError, NotDialled:
            return "unknown"
        return "open"

    async def _dial(self, host: str, port: int, seen_as: str, account: str) -> None:
        ACCOUNT.set(account)
        origin = self._dialer.policy.registered_from(seen_as)
        await self._dialer.load_names(host, origin)
        async with self._slots.hold(account), probe_timeout(DIAL_TIMEOUT_S):
            await self._dialer.dial(host, origin, lambda address: _connect(address, port))

    def has_room(self, account: str) -> bool:
        """Return True unless an account has used up its tests for this second."""
        now_s = time.monotonic()
        if now_s >= self._second_ends_s:
            self._second_ends_s = now_s + 1
            self._this_second = SharedLimit(TESTS_PER_S_MAX)
        return self._this_second.has_room(account)

    def require_room(self, account: str) -> None:
        if not self.has_room(account):
            raise NotDialled(
                f"This node shares {TESTS_PER_S_MAX} address tests per second among its tenants, "
                "and none is left for this one. Try again later.",
                is_busy=True,
            )


@dataclass(slots=True, eq=False)
class _Test:
    key: InstanceKey
    host: str
    port: int
    seen_as: str
    account: str
    is_queued: bool = True
    failure: str = ""


class BackgroundTests:
    """Tests addresses at a low rate, and retains each failure until it has been reported."""

    def __init__(self, reachability: Reachability) -> None:
        self._reachability = reachability
        self._queue = deque[_Test]()
        # The test of each instance's current address, if it is unfinished or has failed.
        self._latest: dict[InstanceKey, _Test] = {}
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    def add(self, instance: Instance, seen_as: Callable[[], str], account: str = "") -> None:
        """Queue a test of an instance's new address, unless the queue is full.

        If a test of the instance is still queued, the new address takes its place. ``seen_as``
        returns the address of the client that registered the instance. The test uses the share of
        the connections that belongs to ``account``, or no share if that is "".
        """
        key = instance.service, instance.id
        test = self._latest.pop(key, None)
        if test is not None and test.is_queued and test.account == account:
            client = seen_as()
            test.host = instance.host
            test.port = instance.port
            test.seen_as = client
            self._latest[key] = test
            return

        if len(self._queue) >= QUEUED_MAX or self._is_closed:
            return

        if len(self._latest) >= _RETAINED_MAX:
            oldest = next(iter(self._latest))
            del self._latest[oldest]
        test = _Test(key, instance.host, instance.port, seen_as(), account)
        self._latest[key] = test
        self._queue.append(test)

        if self._task is None or self._task.done():
            # The task outlives the request, so it must not retain the request's principal.
            self._task = asyncio.create_task(self._run(), context=contextvars.Context())

    def take_warnings(self, service: str, instance_id: str) -> tuple[str, ...]:
        """Return the failure of an instance's test, if there is one that was not returned yet."""
        test = self._latest.get((service, instance_id))
        if test is None or not test.failure:
            return ()
        del self._latest[test.key]
        return (test.failure,)

    def close(self) -> None:
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        while self._queue:  # Tests may be added while the group waits for its last tasks.
            async with asyncio.TaskGroup() as group:
                while self._queue:
                    test = self._queue.popleft()
                    test.is_queued = False
                    if self._latest.get(test.key) is test:  # Skip a replaced or dropped test.
                        group.create_task(self._perform(test))
                        await asyncio.sleep(BACKGROUND_INTERVAL_S)

    async def _perform(self, test: _Test) -> None:
        with contextlib.suppress(NotDialled):
            result = await self._reachability.test_instance(
                test.key, test.host, test.port, test.seen_as, test.account
            )
            test.failure = result.why

        if test.failure:
            log.info("The address of %s/%s failed its test. %s", *test.key, test.failure)
        elif self._latest.get(test.key) is test:
            del self._latest[test.key]


async def _connect(address: str, port: int) -> None:
    """Open a TCP connection and close it immediately."""
    transport, _ = await asyncio.get_running_loop().create_connection(
        asyncio.Protocol, address, port
    )
    transport.close()
