"""Decides which suspect instances of a service this consumer still calls.

A suspect may be dead, or only cut off from the registry, so the consumer judges it by its own
experience. It does the same with an instance that the registry has lost together with its data.

- A suspect stays in use while it works.
- After its calls have failed without a response, a suspect is skipped for ``SKIP_S``, unless there
  is no other instance.
- After a connection to it has failed, a suspect is dropped. Another program may take over its
  address, so it gets no calls even if it is the last instance. It is used again once the registry
  hears from its provider.

The address of a dead instance refuses connections only until another program takes it over. A
consumer that makes few calls could miss that period, and then call the wrong program. It therefore
tests the connections to its suspects every few seconds, up to ``PROBED_MAX`` random ones at a time.
"""

import asyncio
import errno
import socket
import time
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from random import sample
from typing import Final

from msgspec.structs import replace

from waypost._base.net.host_names import HostNames, connect_to_any
from waypost._base.os.safe_logging import SafeLogger, never_raises
from waypost._base.os.tasks import start_task
from waypost._base.protocol.routing.unconfirmed import is_unconfirmed
from waypost._client.consumer.view import View
from waypost.model import NO_PORT, Change, Instance, InstanceId, Record, Silence, is_resolvable

# An instance's id, host and port. A failure says nothing about the same id at a new address.
Target = tuple[InstanceId, str, int]

# A failure still counts if it came at most this long before the last contact with the provider.
MARGIN_MS: Final = 1_000
# How long a provider may take to be heard after an outage. It is the default lease.
RECONNECT_S: Final = 10.0

# How long the instances that the registry has lost stay in use. It is the default hold time.
LOST_S: Final = 3_600.0

PROBE_S: Final = 2.0  # The interval between connection tests, long enough to add little load.

# The timeout of a connection test. It allows TCP to retransmit one lost packet.
TIMEOUT_S: Final = 2.0

# How many instances are tested at a time. The limit bounds the load on a large service.
PROBED_MAX: Final = 16

# The errors that say nothing about the instance.
_LOCAL_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, socket.EAI_AGAIN)

log = SafeLogger("waypost.client")

WHY_DROPPED: Final = "it has lost the registry, and this consumer could not reach it"
# How long a suspect is avoided after timeouts. It is not dropped, because it may only be slow.
SKIP_S: Final = 30.0


def target_of(record: Record) -> Target:
    return record.instance.id, record.instance.host, record.instance.port


def may_be_gone(record: Record) -> bool:
    """Return True if an instance is suspect, and its process may no longer exist.

    That excludes an instance that is suspect only because its health check times out. The check
    still watches the address, so a consumer does not need to.
    """
    has_check_timed_out = record.silence is not None and record.silence.source == "timeout"
    return record.suspect and not has_check_timed_out


def last_heard_ms(record: Record) -> int:
    """Return the cluster time at which a silent provider was last heard, or 0 if none is given."""
    return record.silence.heard_ms if record.silence else 0


def was_heard_after(record: Record, time_ms: int) -> bool:
    """Return True if the registry has heard from an instance's provider after ``time_ms``."""
    if not record.suspect:
        # An instance also stops being suspect if the registry gives up on it (an eviction). The
        # instance is then critical, and has not been heard.
        return record.health != "critical"
    # A record that was restored from a backup does not show that its provider is still running.
    return last_heard_ms(record) > time_ms and not is_unconfirmed(record)


class _FailedConnections:
    """The latest failed connection to each instance of one view.

    A suspect counts as gone if a connection to it has failed since the registry last heard its
    provider. A consumer often notices a crash first, so the failure may precede the suspicion:

        10.0 s   The registry hears from the provider for the last time.
        10.5 s   The provider crashes, and a connection to it fails. The failure is remembered.
        12.0 s   The registry reports the instance as suspect, last heard at 10.0 s. It is gone.

    A failure at 9.5 s would count too (see ``MARGIN_MS``), but one at 8.0 s would not.

    While the registry is down, the failure of an instance that is not suspect yet counts only once
    the registry has been back for ``RECONNECT_S``. Suppose that a power failure has stopped all
    machines, and a provider works again before the registry does. The registry then reports the
    instance as suspect until the provider reconnects. If the old failure counted at once, the
    consumer would stop calling an instance that works.
    """

    def __init__(self, on_deferral_ended: Callable[[], None]) -> None:
        self._on_deferral_ended = on_deferral_ended
        self._failed_ms: dict[Target, int] = {}  # The Unix time of each failure.

        # The instances in `_failed_ms` whose failure does not count yet.
        self._deferred: set[Target] = set()

        self._deferral_timer: asyncio.TimerHandle | None = None
        self._is_registry_up = False  # Whether the view follows a node that has a quorum.

    def __len__(self) -> int:
        return len(self._failed_ms)

    def add(self, record: Record) -> None:
        target = target_of(record)
        # The failure came after the last known contact, even if this machine's clock is behind the
        # cluster's clock.
        now_ms = time.time_ns() // 1_000_000
        self._failed_ms[target] = max(now_ms, last_heard_ms(record))

        if self._is_registry_up or record.suspect:
            self._deferred.discard(target)
        else:
            self._deferred.add(target)

    def take_gone(self, records: dict[Target, Record]) -> dict[Target, int]:
        """Remove and return the instances that count as gone, each with the time of its failure.

        ``records`` must contain all current instances. The failures of others are forgotten.
        """
        gone: dict[Target, int] = {}
        for target, failed_ms in list(self._failed_ms.items()):
            record = records.get(target)
            if record is None:
                del self._failed_ms[target]
                self._deferred.discard(target)
                continue

            has_failed_since_heard = failed_ms >= last_heard_ms(record) - MARGIN_MS
            if may_be_gone(record) and has_failed_since_heard and target not in self._deferred:
                gone[target] = self._failed_ms.pop(target)
        return gone

    def set_registry_up(self, is_up: bool) -> None:
        """Record whether the registry is up, and time the end of the deferral once it is back."""
        if is_up == self._is_registry_up:
            return

        self._is_registry_up = is_up
        self._cancel_timer()
        if is_up and self._deferred:
            loop = asyncio.get_running_loop()
            self._deferral_timer = loop.call_later(RECONNECT_S, self._end_deferral)

    def stop(self) -> None:
        """Cancel the timer, because the view no longer follows the registry."""
        self._is_registry_up = False
        self._cancel_timer()

    def _cancel_timer(self) -> None:
        if self._deferral_timer is not None:
            self._deferral_timer.cancel()

    def _end_deferral(self) -> None:
        self._deferred.clear()
        self._on_deferral_ended()


class _LostInstances:
    """The lost instances of one view, until a connection fails or ``LOST_S`` has passed."""

    def __init__(self) -> None:
        self.records: dict[Target, Record] = {}
        self._expires_at = 0.0  # The event loop time at which all records expire.

    def add(self, records: Iterable[Record], heard_ms: int) -> None:
        """Keep instances as suspects, and restart the expiry period, which all records share.

        ``heard_ms`` is the time at which the instances were last known.
        """
        for record in records:
            if record.site:  # Only the instances of the local site are kept.
                continue

            # Keep the record's own silence only if it already says that the process may be gone.
            silence = record.silence
            if silence is None or not may_be_gone(record):
                # Describe the instance as if its provider's session were suspect, so that it is
                # tested and dropped like any other suspect.
                silence = Silence("session", heard_ms, lease_ms=0)
            self.records[target_of(record)] = replace(record, suspect=True, silence=silence)
            self._expires_at = asyncio.get_running_loop().time() + LOST_S

    def forget_registered(self, changes: Iterable[Change]) -> None:
        """Forget the instances that appear in the changes, as the registry knows them again."""
        if not self.records:
            return

        known_ids = {change.record.instance.id for change in changes}
        self.records = {
            target: record
            for target, record in self.records.items()
            if record.instance.id not in known_ids
        }

    def forget_unused(self, in_use: Container[Target]) -> None:
        self.records = {
            target: record for target, record in self.records.items() if target in in_use
        }

    def expire(self, now: float) -> bool:
        """Forget all instances if their time is over. Return True if any was forgotten."""
        if not self.records or now < self._expires_at:
            return False
        self.records = {}
        return True


async def _fails(instance: Instance, names: HostNames) -> bool:
    """Return True if a connection to the instance fails. A slow name lookup is no failure."""
    loop = asyncio.get_running_loop()
    began_s = None
    try:
        addresses = await names.resolve(instance.host)
        began_s = loop.time()
        async with asyncio.timeout(TIMEOUT_S):
            transport = await connect_to_any(asyncio.Protocol(), addresses, instance.port)
            transport.close()
    except TimeoutError:
        # A timeout that fires much too late means that this process was frozen, which says nothing
        # about the instance.
        return began_s is not None and loop.time() < began_s + 1.5 * TIMEOUT_S
    except (OSError, UnicodeError) as error:
        return getattr(error, "errno", None) not in _LOCAL_ERRORS
    return False


class Suspects:
    """The suspect instances of one view. Only the client loop may use this class.

    Consumers report their experience with ``note_failure`` and ``skip``. ``on_change`` then asks
    the view to fill its instance pools again, which takes three calls in this order:

    1. ``update`` decides which instances are dropped.
    2. ``mark_avoided`` returns the records for a pool.
    3. ``set_in_use`` receives the suspects that the pools have chosen, and starts to test them.
    """

    def __init__(self, view: View, on_change: Callable[[], None]) -> None:
        self._view = view
        self._on_change = on_change
        self.lost = _LostInstances()

        # The failed connections to the instances that are not dropped.
        self.failures = _FailedConnections(on_deferral_ended=on_change)

        self._in_use: dict[Target, Record] = {}  # The suspects that the pools use or skip.
        # Each task tests the connection to one suspect, and then sleeps for `PROBE_S`.
        self._probes: dict[Target, asyncio.Task[None]] = {}

        self._names = HostNames(forgets_deleted=True)

        # The event loop time until which each skipped instance is avoided.
        self._skipped_until: dict[Target, float] = {}

        # The dropped instances, each with a Unix time in milliseconds. An instance is used again
        # once the registry has heard its provider after that time.
        self.dropped: dict[Target, int] = {}

    # Reports

    def note_failure(self, record: Record) -> None:
        target = target_of(record)
        if target in self.dropped:
            return

        self.failures.add(record)
        if target in self._in_use:
            self._on_change()

    def skip(self, record: Record) -> None:
        """Avoid a suspect whose calls time out, for ``SKIP_S``.

        The connection tests would not detect a hung process, because it still accepts connections.
        """
        target = target_of(record)
        if target in self._in_use and target not in self._skipped_until:
            self._skipped_until[target] = asyncio.get_running_loop().time() + SKIP_S
            self._on_change()

    # Filling the pools

    def update(self) -> None:
        """Compare the failures with the view's records, and drop or readmit instances."""
        if not (self.dropped or self.failures or self._skipped_until):
            return

        records = {target_of(record): record for record in self._view.records.values()}
        records |= self.lost.records
        self._readmit_heard(records)
        for target, failed_ms in self.failures.take_gone(records).items():
            self._drop(target, records[target], failed_ms)

        # An instance is no longer skipped once it is dropped, or has stopped being suspect.
        skippable = {target for target, record in records.items() if record.suspect}
        skippable -= self.dropped.keys()
        self._skipped_until = {
            target: until for target, until in self._skipped_until.items() if target in skippable
        }

    def _readmit_heard(self, records: dict[Target, Record]) -> None:
        """Forget the dropped instances that were removed, or whose provider was heard again."""
        for target, dropped_ms in list(self.dropped.items()):
            if target not in records:
                del self.dropped[target]
            elif was_heard_after(records[target], dropped_ms):
                del self.dropped[target]
                instance = records[target].instance
                log.warning("Instance %s/%s is no longer dropped.", instance.service, instance.id)

    def _drop(self, target: Target, record: Record, failed_ms: int) -> None:
        # Only a new contact with the provider readmits the instance. The last known contact must
        # not, even if it came shortly after the failure.
        self.dropped[target] = max(failed_ms, last_heard_ms(record))

        instance = record.instance
        log.warning(
            "Instance %s/%s was dropped because %s.", instance.service, instance.id, WHY_DROPPED
        )

    def mark_avoided(self, records: Sequence[Record]) -> Sequence[Record]:
        """Return the records for a pool, with the dropped and skipped instances made critical."""
        if self.dropped:
            records = _mark_critical(records, self.dropped)

        # A skipped instance still gets calls if there is no other.
        if self._skipped_until:
            without_skipped = _mark_critical(records, self._skipped_until)
            if any(map(is_resolvable, without_skipped)):
                return without_skipped
        return records

    def set_in_use(self, suspects: Iterable[Record]) -> None:
        """Record which suspects the pools contain now, and test the connections to them."""
        # A skipped suspect may have left the pools, but will return, so its tests continue.
        in_use = {
            target: record
            for target, record in self._in_use.items()
            if target in self._skipped_until
        }
        for record in suspects:
            in_use[target_of(record)] = record

        self._in_use = in_use
        self.lost.forget_unused(in_use)
        for target in self._probes.keys() - in_use.keys():
            self._probes.pop(target).cancel()
        self._start_probes()

    # Connection tests

    def _start_probes(self) -> None:
        waiting = [target for target in self._in_use if target not in self._probes]
        room = PROBED_MAX - len(self._probes)
        for target in sample(waiting, min(len(waiting), room)):
            probe = partial(self._probe, target, self._in_use[target])
            self._probes[target] = start_task("suspect test", probe)

    async def _probe(self, target: Target, record: Record) -> None:
        # ``may_be_gone`` is False if the instance is suspect only because its health check times
        # out. Its server may be busy, and tests would fill its backlog until connections fail.
        is_testable = may_be_gone(record) and record.instance.port != NO_PORT
        if is_testable and await _fails(record.instance, self._names):
            self.note_failure(record)

        await asyncio.sleep(PROBE_S)  # A probe without a test sleeps too, to drive ``_expire``.
        self._end_probe(target)

    # ``start_task`` restarts a task that raises. A probe that has left ``_probes`` could no
    # longer be canceled, so it must not raise.
    @never_raises
    def _end_probe(self, target: Target) -> None:
        del self._probes[target]
        self._start_probes()
        self._expire()

    # Expiry

    def _expire(self) -> None:
        """Forget the skips and the lost instances whose time is over."""
        now = asyncio.get_running_loop().time()
        ended_skips = [target for target, until in self._skipped_until.items() if until <= now]
        for target in ended_skips:
            del self._skipped_until[target]

        have_lost_expired = self.lost.expire(now)
        if ended_skips or have_lost_expired:
            self._on_change()

    def stop(self) -> None:
        """End all connection tests, and cancel the timer for deferred failures."""
        self.failures.stop()
        self._skipped_until.clear()
        self.set_in_use(())


def _mark_critical(records: Sequence[Record], targets: Container[Target]) -> list[Record]:
    return [_as_critical(record) if target_of(record) in targets else record for record in records]


def _as_critical(record: Record) -> Record:
    return replace(record, health="critical", suspect=True, why=WHY_DROPPED)
