"""Knows who may call the service, and tells the registry who has called.

The proxy polls the registry, so a registry node keeps no state that a failover could lose. During
an outage, the last admission stays valid. It is cached on disk, so the proxy can even restart then.

A poll sends the digest of the admission that the proxy applies, and the recent callers, which show
an operator whom enforcement would cut off. The response is a new admission, or None if it has not
changed.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from math import ceil, inf
from time import monotonic, time
from typing import Final, NamedTuple

from waypost._base.decoding import UNDECODABLE
from waypost._base.os.safe_logging import log
from waypost._base.os.tasks import wait_for_event
from waypost._base.protocol.access.holder_certificates import identity_of_name, is_current
from waypost._base.protocol.access.mutual_tls import (
    REMEMBERED_S,
    RENEW_S,
    Admission,
    InboundReport,
    ReportedCaller,
    Verdict,
    decode_admission,
)
from waypost._base.protocol.native import wire
from waypost._client.consumer.certificate import CredentialCache
from waypost._client.consumer.consumer_core import ConsumerCore
from waypost.errors import WaypostError
from waypost.model import InstanceId, ServiceName

# The number of remembered callers with a certificate, which keeps a report small.
_IDENTITIES_MAX: Final = 200

_ADDRESSES_MAX: Final = 20  # The number of remembered plaintext callers.

# The time between polls, so that a revocation takes effect in five seconds despite a lost poll.
POLL_S: Final = 2.0

_PAUSE_S: Final = 0.1  # The minimum time between polls, so that callers cannot flood the registry.
# How long an unknown caller waits for a poll, which is less than any caller's connect timeout.
_REFRESH_S: Final = 0.4


class Peer(NamedTuple):
    """The other side of a connection. A plaintext caller has only an address."""

    address: str
    name: str = ""  # The name in the certificate: that of an identity, or of one of its holders.
    stamp: str = ""
    # The certificate's issuer, by which the proxy finds callers that it no longer trusts.
    issuer: object = None

    @property
    def identity(self) -> str:
        return identity_of_name(self.name)


class _Seen(NamedTuple):
    """The time at which a caller last had a connection, and its verdict at that time."""

    at_s: float
    was_verified: bool


# A caller's name and stamp, or the address and an empty stamp for a plaintext caller.
_Key = tuple[str, str]


def _least_important(seen: dict[_Key, _Seen]) -> _Key:
    """Return the caller to forget, which is the oldest verified one, or else the oldest.

    The unverified callers matter most, because enforcement would cut them off.
    """
    for key, caller in seen.items():
        if caller.was_verified:
            return key
    return next(iter(seen))


class Authorizer:
    """The admission of one service, and the callers that have been seen."""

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

        self._cache = CredentialCache(core.options, core.cache, ".admission")
        # The connection to the registry at the time of the latest write to the cache.
        self._saved_connection: object = None
        self._saved_s = -inf  # The wall-clock time of the latest write to the cache.
        self.admission = self._load()  # The latest admission, or None before the first one.

        # The error of the latest poll, or None if it has succeeded.
        self.error: WaypostError | None = None

        self.is_settled = asyncio.Event()  # Set after the first poll, even if that has failed.

        self._is_due = asyncio.Event()  # Ends the wait between two polls early.
        self._next_poll = asyncio.Event()  # Set at the end of the next poll that begins.
        # The names and stamps that have waited for a poll since the admission changed.
        self._have_waited: set[tuple[str, str]] = set()

        # The recent callers with a certificate, the oldest first.
        self._identities: dict[_Key, _Seen] = {}
        self._addresses: dict[_Key, _Seen] = {}  # The recent plaintext callers, the oldest first.

        # The id and the incarnation of the instance, once it is registered.
        self.instance: tuple[InstanceId, int] = "", 0
        # The ports on which other machines can reach the program without the proxy.
        self.bypasses: tuple[int, ...] = ()
        # Whether the rules of a deploy should protect the program, but do not.
        self.is_open_to_neighbors = False

    @property
    def full_name(self) -> ServiceName:
        return self._core.namespace.full_name(self._service)

    def _load(self) -> Admission | None:
        try:
            return decode_admission(self._cache.read(self.full_name))
        except UNDECODABLE:
            return None

    def admits(self, peer: Peer) -> bool:
        admission = self.admission
        assert admission is not None, "The proxy listens only while it has an admission."
        return not admission.is_enforced or is_current(admission.stamps, peer.name, peer.stamp)

    def verdict_on(self, peer: Peer) -> Verdict:
        if not peer.name:
            return "plaintext"
        stamps = self.admission.stamps if self.admission else {}
        if is_current(stamps, peer.name, peer.stamp):
            return "verified"
        return "revoked" if peer.identity in stamps else "no grant"

    def note_caller(self, peer: Peer) -> None:
        """Record that a caller has a connection now. Report a new one, unless it displaces one."""
        seen = self._identities if peer.name else self._addresses
        seen_max = _IDENTITIES_MAX if peer.name else _ADDRESSES_MAX
        key = (peer.name or peer.address, peer.stamp)
        if key in seen:
            del seen[key]  # The caller moves to the end, as the newest.
        elif len(seen) >= seen_max:
            del seen[_least_important(seen)]
        else:
            self.poll_now()
        seen[key] = _Seen(monotonic(), was_verified=self.verdict_on(peer) == "verified")

    async def refresh_for(self, peer: Peer) -> None:
        """Wait briefly for a poll, because a caller may be newer than the admission.

        Each certificate waits only once for each admission. Nobody waits while the polls fail.
        """
        key = peer.name, peer.stamp
        if key not in self._have_waited and self.error is None:
            self.poll_now()
            with suppress(TimeoutError):
                async with asyncio.timeout(_REFRESH_S):
                    await self._next_poll.wait()
            self._have_waited.add(key)

    def poll_now(self) -> None:
        self._is_due.set()

    async def run(self, certificate_age_s: Callable[[], float]) -> None:
        while True:
            # A caller that arrives during this poll must wait for the next one, because the
            # registry may have responded before the caller got its grant.
            this_poll = self._next_poll
            self._next_poll = asyncio.Event()
            try:
                async with asyncio.timeout(POLL_S):
                    await self._poll(max(0, round(certificate_age_s())))
                self.error = None
            except TimeoutError:
                self.error = self._core.channel.unavailable()
                if self._core.channel.connection is not None:
                    # The registry node has not responded, so leave it for another one.
                    self._core.channel.leave()
            except WaypostError as error:
                self.error = error

            self._log_enforcement()
            this_poll.set()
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

    def _recent_callers(self) -> tuple[ReportedCaller, ...]:
        """Return the callers of the last ``REMEMBERED_S``, with the time since each was seen.

        That time is 0 if it is below ``POLL_S``. The proxy notes the caller of each open connection
        again every second, so a connected caller always gets 0.
        """
        now_s = monotonic()
        callers: list[ReportedCaller] = []
        for (name, stamp), seen in (self._identities | self._addresses).items():
            age_s = now_s - seen.at_s
            if age_s < REMEMBERED_S:
                ago_s = 0 if age_s < POLL_S else ceil(age_s)
                callers.append(ReportedCaller(name, stamp, seen.was_verified, ago_s=ago_s))
        return tuple(callers)

    def _report(self, certificate_age_s: int) -> InboundReport:
        admission = self.admission
        instance_id, incarnation = self.instance
        return InboundReport(
            service=self.full_name,
            known=admission.digest if admission else b"",
            id=instance_id,
            incarnation=incarnation,
            enforced_at=admission.enforced_at if admission else 0,
            expects_enforcement=self._expects_enforcement,
            callers=self._recent_callers(),
            bypasses=self.bypasses,
            certificate_age_s=certificate_age_s,
            is_open_to_neighbors=self.is_open_to_neighbors,
        )

    async def _poll(self, certificate_age_s: int) -> None:
        connection = await self._core.channel.connected(give_up="always")
        report = self._report(certificate_age_s)
        body = await connection.request(wire.ADMISSION, wire.encode(report))

        new_admission = decode_admission(body)
        if new_admission is not None:
            self.admission = new_admission
            self._have_waited.clear()
            self._on_change()
            self.poll_now()  # The next report confirms the admission.

        # Even an unchanged admission must be saved again. A new connection may have a new
        # credential, for which the cache has no file yet, and the cache deletes old files.
        is_saved = self._saved_connection is connection and 0 <= time() - self._saved_s < RENEW_S
        if new_admission is not None or not is_saved:
            self._saved_connection = connection
            self._saved_s = time()
            self._cache.write(self.full_name, wire.encode(self.admission))
