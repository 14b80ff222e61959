"""Obtains and renews a client's certificate for mutual TLS between services.

The client requests a certificate on every new connection to the registry, and every hour. It uses
the new one if its own is a day old, or if the root certificates or its identity have changed.

The roots change when the cluster secret is rotated. A rotation can finish only after every client
has reconnected, so every client has received the new roots by then.

The certificate and its key are in the disk cache, so that a program can restart during an outage.
"""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from hashlib import sha256
from math import ceil, inf
from pathlib import Path
from time import time
from typing import Final

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.net.tls import mutual_context
from waypost._base.os.cache_files import open_cache_file, replace_cache_file
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.os.tasks import start_task, wait_for_event
from waypost._base.protocol.access import mutual_tls
from waypost._base.protocol.access.certificates import generate_key, key_pem, signing_request
from waypost._base.protocol.access.mutual_tls import LIFETIME_S, OVERDUE_S, RENEW_S
from waypost._base.protocol.native import wire
from waypost._client.consumer.service_cache import ServiceCache
from waypost._client.consumer.spares import Spares
from waypost._client.link.channel import Channel
from waypost._client.settings.namespace import DefaultNamespace
from waypost._client.settings.options import ConnectOptions
from waypost.errors import TimedOut, Unavailable, WaypostError
from waypost.model import ServiceName

log = SafeLogger("waypost.client")

# The time between requests, which limits how long a caller trusts a root that was dropped.
_REQUEST_S: Final = 3_600
# How often to retry, and to read the wall clock. Timers stop while a machine sleeps.
_LOOK_S: Final = 5.0


class CredentialCache:
    """Stores data such as a private key in the disk cache, in one file per credential and service.

    The files are keyed by credential rather than by identity, because a client that starts during
    an outage cannot ask the registry for its identity.
    """

    def __init__(self, options: ConnectOptions, cache: ServiceCache, suffix: str) -> None:
        self._options = options
        self._cache = cache
        self._suffix = suffix

    def read(self, service: ServiceName) -> bytes:
        """Return the content of the file, or no bytes if it is missing or cannot be trusted."""
        if (path := self._path(service)) is not None:
            with suppress(OSError), open_cache_file(path) as file:
                return file.read()
        return b""

    def write(self, service: ServiceName, content: bytes) -> None:
        """Replace the file, and delete the files that are older than any valid certificate."""
        if (path := self._path(service)) is not None:
            with suppress(OSError):  # The cache of the services logs why a directory is unusable.
                path.parent.mkdir(0o700, parents=True, exist_ok=True)
                replace_cache_file(path, content)
                for other in path.parent.glob(f"*{self._suffix}"):
                    if other != path and time() - other.stat().st_mtime > LIFETIME_S:
                        other.unlink()

    def _path(self, service: ServiceName) -> Path | None:
        if (registry := self._options.registry) is None:
            return None

        # If the connection string comes from a file, read that again, as the token may have been
        # replaced. If the file is unreadable now, use the token from when the client was created.
        with suppress(Unavailable):
            registry = registry.present()
        key = f"{registry.token}\n{registry.jwt_file}\n{registry.fingerprint}\n{service}"
        return self._cache.private_path(sha256(key.encode()).hexdigest(), self._suffix)


class Certificate(msgspec.Struct, frozen=True, eq=False, dict=True):
    """A key with its certificates, all in PEM encoding."""

    key: bytes
    signed: mutual_tls.Signed
    issued_at: float

    def __repr__(self) -> str:
        return f"Certificate({self.signed.identity!r})"

    def __rich_repr__(self) -> list[tuple[str, object]]:
        """Replace msgspec's method, with which Rich would show the key."""
        return [("identity", self.signed.identity)]

    @property
    def age_s(self) -> float:
        return time() - self.issued_at

    def context(self, *protocols: str, is_server: bool = False) -> ssl.SSLContext:
        """Return a shared context for some ALPN protocols, which the caller must not change."""
        key = (protocols, is_server)
        if key not in self._contexts:
            self._contexts[key] = mutual_context(
                self.key, self.signed.chain, self.signed.roots, protocols, is_server
            )
        return self._contexts[key]

    @cached_property
    def _contexts(self) -> dict[tuple[tuple[str, ...], bool], ssl.SSLContext]:
        return {}


class CertificateKeeper:
    """Keeps one certificate valid. It runs on the client loop."""

    def __init__(
        self,
        channel: Channel,
        namespace: DefaultNamespace,
        cache: CredentialCache,
        timeout_s: float,
        service: ServiceName = "",
    ) -> None:
        """Start to request a certificate. ``service`` is the name that the client serves."""
        self._channel = channel
        self._namespace = namespace
        self._cache = cache
        self._timeout_s = timeout_s
        self._service = service

        # The certificate, or None if the client has none that is valid.
        self.current = self._read()

        # The latest logged warning, which is not repeated until a request has succeeded.
        self._warning = ""

        # The error of the latest request, or None if it has succeeded.
        self.error: WaypostError | None = None

        self.is_settled = asyncio.Event()  # Set once there is a certificate or an error.
        self._wake = asyncio.Event()

        # Callbacks that run after the certificate or the error's message has changed.
        self.on_change: list[Callable[[], None]] = []

        # The unused TLS connections that calls have opened with these certificates.
        self.spares = Spares()

        # The Unix time of the latest request. Minus infinity makes the next request due.
        self._requested_at = -inf

        if self.current is not None:
            self.is_settled.set()
        self._task = start_task("certificate", self._run)

    def request_now(self) -> None:
        self._requested_at = -inf
        self._wake.set()

    def close(self) -> None:
        self._task.cancel()
        self.spares.close()

    async def _run(self) -> None:
        while True:
            before = self.current, str(self.error)
            is_recent = 0 <= time() - self._requested_at < _REQUEST_S
            if self.error or not is_recent:
                try:
                    async with asyncio.timeout(self._timeout_s):
                        await self._renew()
                    self.error = None
                    if self._warning:
                        self._warning = ""
                        log.warning("The client has a current certificate for mutual TLS now.")
                except TimeoutError:
                    self._note_failure(self._timeout_error())
                except WaypostError as error:
                    self._note_failure(error)

            self.is_settled.set()
            if before != (self.current, str(self.error)):
                for callback in list(self.on_change):
                    callback()
            await wait_for_event(self._wake, _LOOK_S)

    def _timeout_error(self) -> WaypostError:
        if self._channel.connection is None:
            return self._channel.unavailable()
        return TimedOut(
            f"The registry did not sign a certificate within {self._timeout_s:g} s. Check "
            "'waypost status'."
        )

    async def _renew(self) -> None:
        connection = await self._channel.connected(give_up="always")
        self._requested_at = time()

        key = generate_key()
        service = self._full_name
        request = mutual_tls.SignRequest(signing_request(key, mutual_tls.PURPOSE), service)
        body = await connection.request(wire.SIGN, wire.encode(request))
        signed = mutual_tls.decode_signed(body)

        if not self._can_keep_current(signed):
            self.current = Certificate(key_pem(key), signed, time())
        self._cache.write(service, msgspec.msgpack.encode(self.current))

    def _can_keep_current(self, signed: mutual_tls.Signed) -> bool:
        """Return True if the certificate is recent, and a new one differs only in its chain."""
        if self.current is None:
            return False

        # Every response has a new chain, so ignore the chain in the comparison.
        current_with_new_chain = msgspec.structs.replace(self.current.signed, chain=signed.chain)
        return current_with_new_chain == signed and 0 <= self.current.age_s < RENEW_S

    def _note_failure(self, error: WaypostError) -> None:
        """Store an error, drop an expired certificate, and warn if the renewal is overdue."""
        self.error = error

        age_s = inf if self.current is None else self.current.age_s
        if age_s >= LIFETIME_S:
            self.current = None
            warning = "The client has no valid certificate for mutual TLS."
        elif age_s >= OVERDUE_S:
            days = ceil((LIFETIME_S - age_s) / 86_400)
            warning = f"The certificate for mutual TLS cannot be renewed. Days left: {days}."
        else:
            return

        if warning != self._warning:
            self._warning = warning
            log.warning("%s %s", warning, error)

    @property
    def _full_name(self) -> ServiceName:
        return self._namespace.full_name(self._service) if self._service else ""

    def _read(self) -> Certificate | None:
        with suppress(ssl.SSLError, *UNDECODABLE):
            cached = msgspec.msgpack.decode(self._cache.read(self._full_name), type=Certificate)
            cached.context(mutual_tls.HTTP1)  # A damaged file raises ``ssl.SSLError``.
            return cached if cached.age_s < LIFETIME_S else None
        return None
