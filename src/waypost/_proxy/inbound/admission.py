"""Knows who may call the service, and tells the registry who has called.

The proxy polls, so a node keeps no state that a failover could lose. Without the registry, the last
admission holds. It is in the disk cache, so that the proxy can also restart during an outage.

This module uses these terms:

- An admission is the registry's list of the identities that may call the service. If it is not
  enforced, the proxy also admits every other caller.
- A stamp is a value in a caller's certificate. The admission has the current stamp of each
  identity, so a certificate with another stamp counts as revoked.
- A poll sends a report with the recent callers and the digest of the admission that the proxy
  applies. The response is a new admission, or None if the admission has not changed.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from math import ceil, inf
from time import monotonic, time
from typing import Final, NamedTuple

import msgspec

from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._client.consumer.credential_cache import CredentialCache
from waypost._os.tasks import wait_for_event
from waypost._protocol.access.mutual_tls import (
    REMEMBERED_S,
    RENEW_S,
    Admission,
    InboundReport,
    ReportedCaller,
    Verdict,
    decode_admission,
)
from waypost._protocol.native import wire
from waypost._proxy.loop_errors import log
from waypost.errors import WaypostError
from waypost.model import InstanceId, ServiceName

POLL_S: Final = 2.0
"""The time between polls, so that a revocation takes effect in five seconds despite a lost poll."""
_PAUSE_S: Final = 0.1
"""The minimum time between polls, so that callers cannot flood the registry."""
_REFRESH_S: Final = 0.4
"""How long an unknown caller waits for a poll, which is less than any caller's connect timeout."""
_IDENTITIES_MAX = 200
"""The number of remembered callers with a certificate, which keeps a report small."""
_ADDRESSES_MAX = 20
"""The same limit for plaintext callers."""


class Peer(NamedTuple):
    """The other side of a connection. A plaintext caller has only an address."""

    address: str
    identity: str = ""
    stamp: str = ""
    issuer: object = None
    """The issuer of the certificate, by which the proxy finds callers that it no longer trusts."""


class _Seen(NamedTuple):
    """The time at which a caller last had a connection, and its verdict at that time."""

    at_s: float
    was_verified: bool


class Authorizer:
    """The admission of one service, and the callers that have been seen.

    Attributes:
        admission: The latest admission, or None before the first one.
        error: The error of the latest poll, or None if it has succeeded.
        is_settled: An event that is set after the first poll, even if that has failed.
        instance: The id and the incarnation of the instance, once it is registered.
        bypasses: The ports on which other machines can reach the program without the proxy.
    """

    def __init__(
        self,
        core: ConsumerCore,
        service: ServiceName,
        on_change: Callable[[], None],
        *,
        expects_enforcement: bool,
    ) -> None:
        """Load the admission from the disk cache, if it is there.

        ``on_change`` is called after each new admission. ``expects_enforcement`` is True if the
        instance's own file asks for enforcement.
        """
        self._core = core
        self._service = service
        self._on_change = on_change
        self._expects_enforcement = expects_enforcement
        self._logged_is_enforced: bool | None = None
        """The state of the enforcement that was last logged."""

        self._cache = CredentialCache(core.options, core.cache, ".admission")
        self._saved_connection: object = None
        """The connection at the time of the latest write to the cache."""
        self._saved_s = -inf
        """The wall-clock time of that write."""
        self.admission: Admission | None = None
        self.error: WaypostError | None = None
        self.is_settled = asyncio.Event()

        self._is_due = asyncio.Event()
        """An event that ends the wait between two polls early."""
        self._next_poll = asyncio.Event()
        """An event that is set at the end of the next poll that begins."""
        self._refreshed: set[tuple[str, str]] = set()
        """The identities and stamps that have waited for a poll since the admission changed."""

        self._identities: dict[tuple[str, str], _Seen] = {}
        """The callers with a certificate by their identity and stamp, the oldest first."""
        self._addresses: dict[tuple[str, str], _Seen] = {}
        """The plaintext callers by their address and an empty stamp, the oldest first."""
        self.instance: tuple[InstanceId, int] = "", 0
        self.bypasses: tuple[int, ...] = ()

        with suppress(msgspec.MsgspecError):
            self.admission = decode_admission(self._cache.read(self.full_name))

    @property
    def full_name(self) -> ServiceName:
        return self._core.namespace.full_name(self._service)

    def admits(self, peer: Peer) -> bool:
        admission = self.admission
        assert admission is not None, "The proxy listens only while it has an admission."
        return not admission.is_enforced or admission.stamps.get(peer.identity) == peer.stamp

    def verdict_on(self, peer: Peer) -> Verdict:
        if not peer.identity:
            return "plaintext"
        stamp = self.admission.stamps.get(peer.identity) if self.admission else None
        if stamp is None:
            return "no grant"
        return "verified" if stamp == peer.stamp else "revoked"

    async def refresh_for(self, peer: Peer) -> None:
        """Wait briefly for a poll, because a caller may be newer than the admission.

        Each certificate waits only once for each admission. Nobody waits while the polls fail.
        """
        key = peer.identity, peer.stamp
        if key not in self._refreshed and self.error is None:
            self.poll_now()
            with suppress(TimeoutError):
                async with asyncio.timeout(_REFRESH_S):
                    await self._next_poll.wait()
            self._refreshed.add(key)

    def poll_now(self) -> None:
        self._is_due.set()

    def note(self, peer: Peer) -> None:
        """Record that a caller has a connection now."""
        seen = self._identities if peer.identity else self._addresses
        seen_max = _IDENTITIES_MAX if peer.identity else _ADDRESSES_MAX
        key = peer.identity or peer.address, peer.stamp

        if key in seen:
            del seen[key]  # The caller moves to the end, as the newest.
        elif len(seen) >= seen_max:
            del seen[_least_important(seen)]
        else:
            self.poll_now()  # Report a new caller without delay.
        seen[key] = _Seen(monotonic(), self.verdict_on(peer) == "verified")

    async def run(self, certificate_age_s: Callable[[], float]) -> None:
        """Poll until canceled."""
        while True:
            # A caller that arrives during this poll must wait for the next one, because the
            # registry may have responded before the caller got its grant.
            ended = self._next_poll
            self._next_poll = asyncio.Event()
            try:
                async with asyncio.timeout(POLL_S):
                    await self._poll(max(0, round(certificate_age_s())))
                self.error = None
            except TimeoutError:
                self.error = self._core.channel.unavailable()
                if self._core.channel.connection is not None:  # Its node has not responded.
                    self._core.channel.leave()
            except WaypostError as error:
                self.error = error

            self._log_enforcement()
            ended.set()
            self.is_settled.set()

            await asyncio.sleep(_PAUSE_S)
            await wait_for_event(self._is_due, POLL_S - _PAUSE_S)

    def _log_enforcement(self) -> None:
        if self.admission is None or self.admission.is_enforced == self._logged_is_enforced:
            return

        self._logged_is_enforced = self.admission.is_enforced
        about = f"Mutual TLS for {self.full_name}"

        if self.admission.is_enforced:
            log.announce(f"{about} is enforced.")
        elif self._expects_enforcement:
            log.warning(
                "%s is not enforced, so anyone can call it, although its file has mtls = "
                "\"enforced\". Run 'waypost apply' with that file.",
                about,
            )
        else:
            log.announce(f"{about} is not enforced, so anyone can call it.")

    def _report(self, certificate_age_s: int) -> InboundReport:
        admission = self.admission
        now_s = monotonic()
        callers: list[ReportedCaller] = []
        for (name, stamp), seen in (self._identities | self._addresses).items():
            age_s = now_s - seen.at_s
            if age_s < REMEMBERED_S:
                caller = ReportedCaller(name, stamp, seen.was_verified, ago_s=_reported_age(age_s))
                callers.append(caller)

        instance_id, incarnation = self.instance
        return InboundReport(
            service=self.full_name,
            known=admission.digest if admission else b"",
            id=instance_id,
            incarnation=incarnation,
            enforced_at=admission.enforced_at if admission else 0,
            expects_enforcement=self._expects_enforcement,
            callers=tuple(callers),
            bypasses=self.bypasses,
            certificate_age_s=certificate_age_s,
        )

    async def _poll(self, certificate_age_s: int) -> None:
        connection = await self._core.channel.connected(patient=False)
        report = self._report(certificate_age_s)
        body = await connection.request(wire.ADMISSION, wire.encode(report))

        new_admission = decode_admission(body)
        if new_admission is not None:
            self.admission = new_admission
            self._refreshed.clear()
            self._on_change()
            self.poll_now()  # The next report confirms the admission.

        # An unchanged admission is saved again in two cases. A new connection may have a new
        # credential, for which the cache has no file yet. The cache also deletes old files, so the
        # file must be renewed from time to time.
        is_recent = 0 <= time() - self._saved_s < RENEW_S
        is_saved = self._saved_connection is connection and is_recent
        if new_admission is not None or not is_saved:
            self._saved_connection = connection
            self._saved_s = time()
            self._cache.write(self.full_name, wire.encode(self.admission))


def _least_important(seen: dict[tuple[str, str], _Seen]) -> tuple[str, str]:
    """Return the caller to forget, which is the oldest verified one, or else the oldest.

    The reports show whom enforcement would cut off, so the unverified callers matter most.
    """
    for key, caller in seen.items():
        if caller.was_verified:
            return key
    return next(iter(seen))


def _reported_age(seconds: float) -> int:
    """Round the time since a caller was seen up to seconds, or return 0 if it is very short.

    The proxy notes each open connection every second, so a connected caller always gets 0.
    """
    return 0 if seconds < POLL_S else ceil(seconds)
