"""Resolve host names, and keep connecting while the name server is slow or down.

Callers resolve a name first and start their connect timeout afterward. They wait for the first
lookup of a name. If a later lookup is slow or fails, they use the last known addresses, and the
lookup finishes in the background (compare "serve-stale" in RFC 8767).

``getaddrinfo`` cannot be canceled, and blocks a thread for many seconds if a name server does not
respond. The event loop's thread pool is small, is also needed for disk I/O, and delays shutdown
until its threads finish. Lookups therefore run in their own daemon threads.
"""

import _socket
import asyncio
import contextlib
import socket
import sys
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Container, Sequence
from functools import partial
from ipaddress import ip_address
from typing import Final, Literal
from weakref import WeakKeyDictionary

from waypost._base.net.name_caches import name_cache
from waypost._base.os.threads import start_thread

# How long to wait for the first lookup of a name. By default, glibc waits 5 s for each name server,
# so the value allows for two that do not respond.
LOOKUP_TIMEOUT_S: Final = 12.0

# How long a later lookup may take before the previous result is used. A healthy name server
# responds within this time, so changed addresses take effect immediately.
REFRESH_WAIT_S: Final = 0.1

# The maximum number of concurrent DNS lookups. Each lookup blocks a thread, so this limits the
# number of threads when a name server is slow.
THREADS_MAX: Final = 16

# The number of cached names at which the cache is cleared. The limit bounds memory use.
NAMES_MAX: Final = 4_096

# The addresses of a name, or the error of its lookup.
_Result = tuple[str, ...] | OSError | UnicodeError


class _Name:
    """The latest result for one host name, and the tasks that are waiting for the next result."""

    def __init__(self) -> None:
        # The addresses or the error, or None until the first lookup has ended or timed out. The
        # result stays available during the next lookup.
        self.result: _Result | None = None

        self.until_s = 0.0

        # The state of the next lookup, which is "queued" until it gets a thread.
        self.lookup: Literal["idle", "queued", "running"] = "idle"

        self.waiting: set[asyncio.Future[None]] = set()


class LookupPolicy:
    """Decides which name gets the next thread, and which names survive when the cache is cleared.

    First lookups go before refreshes, because callers wait for them. ``done``, ``use`` and
    ``retained`` do nothing here, and exist for subclasses.
    """

    def __init__(self) -> None:
        self._new = OrderedDict[str, None]()
        self._known = OrderedDict[str, None]()

    def push(self, host: str, *, is_new: bool) -> None:
        """Queue a name. This is called for every request until the lookup starts."""
        queue = self._new if is_new else self._known
        queue[host] = None

    def pop(self) -> str | None:
        """Remove and return the next name, or None if no lookup may start."""
        queue = self._new or self._known
        if not queue:
            return None
        host, _ = queue.popitem(last=False)
        return host

    def done(self, host: str) -> None:
        """Record that a result of ``pop`` no longer needs a thread."""

    def use(self, host: str) -> None: ...

    def retained(self) -> Container[str]:
        """Return the names that stay in the cache, which must be far fewer than ``NAMES_MAX``."""
        return ()


class HostNames:
    """A caching resolver that shares one lookup among concurrent requests for the same name.

    ``_refresh`` queues a lookup, ``_start_threads`` gives it a thread that runs ``_look_up``, and
    ``_completed`` stores the result and wakes the tasks that wait in ``_result``.
    """

    def __init__(
        self,
        *,
        ttl_s: float = 0.0,
        forgets_deleted: bool = False,
        policy: LookupPolicy | None = None,
    ) -> None:
        """Create a resolver.

        Args:
            ttl_s: How long a result is used without a new lookup.
            forgets_deleted: Discard the last known addresses of a name that no longer exists.
            policy: Divides the threads and the cache among the callers.
        """
        self._ttl_s = ttl_s
        self._forgets_deleted = forgets_deleted
        self._names: dict[str, _Name] = {}
        self._policy = policy or LookupPolicy()
        self._threads = 0

    async def resolve(self, host: str) -> Sequence[str]:
        """Return the IP addresses of a host.

        Raises:
            OSError: The lookup failed or timed out, and no earlier addresses are known.
            UnicodeError: The host name is invalid.
        """
        if is_ip_address(host):
            return (host,)

        result = await self._result(host)
        if not result:
            result = _timed_out()
        if isinstance(result, Exception):
            raise result.with_traceback(None)
        return result

    def prefetch(self, host: str) -> None:
        """Start the first lookup of a name in the background."""
        if not is_ip_address(host) and host not in self._names:
            self._refresh(host)
            self._start_threads(asyncio.get_running_loop())

    async def load(self, host: str) -> bool:
        """Wait for the first lookup of a name, so that ``resolve`` returns promptly afterward.

        Return False if the lookup has no result yet because it was queued behind other lookups.
        """
        return self.is_loaded(host) or await self._result(host) is not None

    def is_loaded(self, host: str) -> bool:
        """Return True if a host needs no lookup, or if its first lookup has finished."""
        name = self._names.get(host)
        return is_ip_address(host) or (name is not None and name.result is not None)

    async def _result(self, host: str) -> _Result | None:
        """Start a lookup if one is due, wait for a limited time, and return the result.

        Return None if the first lookup had to queue for a thread, and has no result yet.
        """
        loop = asyncio.get_running_loop()
        name = self._refresh(host)
        if name.lookup != "idle":
            completed = loop.create_future()
            name.waiting.add(completed)
            self._start_threads(loop)
            has_started = name.lookup == "running"
            try:
                wait_s = LOOKUP_TIMEOUT_S if name.result is None else REFRESH_WAIT_S
                await asyncio.wait([completed], timeout=wait_s)
            finally:
                name.waiting.discard(completed)

            # Record a timeout only if the lookup ran for the whole wait. Time in the queue says
            # nothing about the name.
            if name.result is None and has_started:
                name.result = _timed_out()
        return name.result

    def _refresh(self, host: str) -> _Name:
        """Queue a lookup, unless one is pending or the result is still valid."""
        self._policy.use(host)
        name = self._names.get(host)
        if name is None:
            if len(self._names) >= NAMES_MAX:
                self._clear()
            name = _Name()
            self._names[host] = name

        if name.lookup == "idle" and name.until_s <= asyncio.get_running_loop().time():
            name.lookup = "queued"
        if name.lookup == "queued":
            self._policy.push(host, is_new=name.result is None)
        return name

    def _clear(self) -> None:
        """Forget all names that are neither pending nor retained by the policy."""
        retained = self._policy.retained()
        self._names = {
            host: name
            for host, name in self._names.items()
            if name.lookup != "idle" or host in retained
        }

    def _start_threads(
        self, loop: asyncio.AbstractEventLoop, *, skips_unused: bool = False
    ) -> None:
        """Start queued lookups, as far as ``THREADS_MAX`` and the policy allow.

        With ``skips_unused``, forget a queued name that has no addresses and no waiting task.
        Only a name that had to wait for a thread can have lost its tasks, so ``_completed`` passes
        this option. ``prefetch`` must not, because no task waits for the name that it has queued.
        """
        while self._threads < THREADS_MAX:
            host = self._policy.pop()
            if host is None:
                return

            name = self._names[host]
            has_addresses = isinstance(name.result, tuple)
            if skips_unused and not name.waiting and not has_addresses:
                del self._names[host]  # Every task that was waiting for this name has given up.
                self._policy.done(host)
                continue

            name.lookup = "running"
            self._threads += 1
            try:
                start_thread(partial(self._look_up, loop, host), "look-up")
            except RuntimeError as error:  # The process has too many threads, or is exiting.
                loop.call_soon(self._completed, loop, host, _temporary(error))

    def _look_up(self, loop: asyncio.AbstractEventLoop, host: str) -> None:
        """Resolve a name on a lookup thread, and pass the result to ``_completed`` on the loop."""
        result: _Result
        try:
            entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            addresses = [str(socket_address[0]) for *_, socket_address in entries]
            result = tuple(dict.fromkeys(addresses))
            if sys.platform == "win32":
                # Most local servers listen only on 127.0.0.1, and Windows takes 2 s to report that
                # ::1 refuses a connection. That is longer than a client waits for a node.
                result = tuple(sorted(result, key=lambda address: address == "::1"))
        except (OSError, UnicodeError) as error:
            result = error
        except Exception as error:  # noqa: BLE001
            result = _temporary(error)  # Gevent's resolver, for example, needs another thread.

        with contextlib.suppress(RuntimeError):  # The event loop may already be closed.
            loop.call_soon_threadsafe(self._completed, loop, host, result)

    def _completed(self, loop: asyncio.AbstractEventLoop, host: str, result: _Result) -> None:
        """Store a lookup's result, wake the waiting tasks, and start the next lookups."""
        self._threads -= 1
        self._policy.done(host)

        name = self._names[host]
        if isinstance(result, tuple):
            name.result = result
        else:
            # The last known addresses normally outlast an error. Every error but EAI_AGAIN, which
            # is a temporary failure, counts as a sign that the name no longer exists.
            has_addresses = isinstance(name.result, tuple)
            is_deleted = getattr(result, "errno", 0) != socket.EAI_AGAIN
            if not has_addresses or (self._forgets_deleted and is_deleted):
                name.result = result.with_traceback(None)

        name.lookup = "idle"
        name.until_s = loop.time() + self._ttl_s

        for waiter in name.waiting:
            if not waiter.done():
                waiter.set_result(None)
        self._start_threads(loop, skips_unused=True)


def _temporary(error: Exception) -> OSError:
    return socket.gaierror(socket.EAI_AGAIN, f"The name lookup failed with {error!r}")


def _timed_out() -> OSError:
    return socket.gaierror(socket.EAI_AGAIN, "The name lookup timed out")


_SERVER_NAMES: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, HostNames]] = WeakKeyDictionary()


def server_names() -> HostNames:
    """Return the event loop's resolver for the names of nodes and other configured servers.

    Names that clients register use a separate resolver, so they cannot delay these lookups.
    """
    loop = asyncio.get_running_loop()
    if loop not in _SERVER_NAMES:
        _SERVER_NAMES[loop] = HostNames()
    return _SERVER_NAMES[loop]


async def try_each[T](addresses: Sequence[str], connect: Callable[[str], Awaitable[T]]) -> T:
    """Call ``connect`` with each address until one call succeeds, and return its result.

    Raises:
        OSError: The call failed for every address. This is the error for the last address.
    """
    for address in addresses[:-1]:
        with contextlib.suppress(OSError):
            return await connect(address)
    return await connect(addresses[-1])


async def connect_to_any(
    protocol: asyncio.BaseProtocol, addresses: Sequence[str], port: int
) -> asyncio.Transport:
    """Connect ``protocol`` to the first address that accepts, and return the transport."""
    loop = asyncio.get_running_loop()
    transport, _ = await try_each(
        addresses, lambda address: loop.create_connection(lambda: protocol, address, port)
    )
    return transport


def lookup_allowance_s(host: str) -> float:
    """Return the time to add to the connect timeout of a library that resolves ``host`` itself."""
    return 0.0 if is_ip_address(host) else LOOKUP_TIMEOUT_S


def routed_address(version: Literal["ipv4", "ipv6"]) -> str:
    """Return this machine's address on the default route, or "" if there is no such route."""
    # These addresses are reserved for documentation, so only a default route leads to them.
    remote = "192.0.2.1" if version == "ipv4" else "2001:db8::1"
    # Unlike socket, _socket is not patched by gevent, whose thread pool can crash at exit.
    with (
        contextlib.suppress(OSError),
        contextlib.closing(_socket.socket(address_family(remote), socket.SOCK_DGRAM)) as probe,
    ):
        probe.connect((remote, 9))  # This sends no packet.
        return str(probe.getsockname()[0])
    return ""


def address_family(host: str) -> socket.AddressFamily:
    """Return the socket family for an IP address. A host name counts as IPv4."""
    return socket.AF_INET6 if ":" in host else socket.AF_INET


@name_cache(NAMES_MAX)
def is_ip_address(host: str) -> bool:
    if not host[:1].isdigit() and ":" not in host:
        return False
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
