"""Decide which suspect instances of a service this consumer still calls.

An instance is *suspect* if the registry has stopped hearing from its provider.

A suspect instance is *dropped* if a connection to it has failed since its provider was last heard.
Its address may then pass to another program, so it stays dropped until the provider is heard again,
even if it is the last instance. The suspects in use are also tested, because a consumer that makes
few calls would miss the time in which the address has no owner.

No provider can be heard while the registry is down. If a connection to an instance that is not yet
suspect fails in that time, the failure counts only after the provider has had time to reconnect.
Otherwise, the first node that returns after a power failure would stop calls that already work.

An instance whose check has timed out is neither tested nor dropped. Its check still watches the
address, and the tests would fill the backlog of a busy server until connections fail.

The instances that a blank or restored registry has lost count as suspects while they are in use.

A suspect is *skipped* after calls to it have timed out. It then gets calls only if there is no
other instance, until ``SKIP_S`` has passed.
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

from waypost._client.consumer.view import View
from waypost._net.host_names import HostNames, connect_to_any
from waypost._os.safe_logging import SafeLogger, never_raises
from waypost._os.tasks import start_task
from waypost._protocol.routing.unconfirmed import is_unconfirmed
from waypost.model import NO_PORT, Change, Instance, InstanceId, Record, Silence, is_resolvable

log = SafeLogger("waypost.client")

PROBE_S: Final = 2.0
"""The interval between connection tests. It is long enough to add little load to the instances."""
TIMEOUT_S: Final = 2.0
"""The timeout of a connection test. It allows TCP to retransmit one lost packet."""
PROBED_MAX: Final = 16
"""How many instances are tested at a time. The limit bounds the load on a large service."""
WHY_DROPPED: Final = "it has lost the registry, and this consumer could not reach it"
MARGIN_MS: Final = 1_000
"""A failure this long before a silence counts too, as a consumer can notice a crash first."""
RECONNECT_S: Final = 10.0
"""How long a provider may take to be heard after an outage. It is the default lease."""
SKIP_S: Final = 30.0
"""How long a suspect is avoided after timeouts. It is not dropped, because it may only be slow."""
LOST_S: Final = 3_600.0
"""How long the instances that the registry has lost stay in use. It is the default hold time."""
_LOCAL_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, socket.EAI_AGAIN)
"""The errors that say nothing about the instance."""

Target = tuple[InstanceId, str, int]
"""An instance's id, host and port. A failure says nothing about the same id at a new address."""


class Suspects:
    """The suspect instances of one view. Only the client loop may use this class.

    ``note_failure`` records a failed connection in ``_failed_ms``, and also in ``_deferred`` if the
    failure does not count yet. ``update`` moves the instance to ``dropped`` once it is suspect and
    the failure counts, and removes it from there once its provider is heard again.
    """

    def __init__(self, view: View, on_change: Callable[[], None]) -> None:
        self._view = view
        self._on_change = on_change
        self.dropped: dict[Target, int] = {}
        """The dropped instances, each with a Unix time in milliseconds.

        An instance is used again once the registry has heard its provider after that time.
        """
        self.lost: dict[Target, Record] = {}
        """The instances that the registry has lost, and that stay in use until ``_lost_until_s``.
        """
        self._lost_until_s = 0.0
        self._failed_ms: dict[Target, int] = {}
        """The time of the last failed connection to each instance that is not dropped."""
        self._deferred: set[Target] = set()
        """The instances whose last failure was during an outage, and does not count yet."""
        self._deferral_end: asyncio.TimerHandle | None = None
        self._is_current = False
        self._skipped: dict[Target, float] = {}
        """The event loop time until which each instance is avoided."""
        self._in_use: dict[Target, Record] = {}
        """The suspects that the pools use or skip. These are the instances to test."""
        self._tests: dict[Target, asyncio.Task[None]] = {}
        self._names = HostNames(forgets_deleted=True)

    def note_failure(self, record: Record) -> None:
        """Record that a connection to an instance has failed."""
        if (target := _target(record)) in self.dropped:
            return

        # ``_drop_failed`` ignores a failure from before the provider was last heard. That time
        # comes from the cluster's clock, so use it as the minimum in case this clock is behind.
        self._failed_ms[target] = max(time.time_ns() // 1_000_000, _heard_ms(record))
        if record.suspect or self._is_current:
            self._deferred.discard(target)
        else:
            self._deferred.add(target)
        if target in self._in_use:
            self._on_change()

    def set_view_current(self, is_current: bool) -> None:
        """Record whether the view follows a node that has a quorum."""
        if is_current == self._is_current:
            return

        self._is_current = is_current
        if self._deferral_end is not None:
            self._deferral_end.cancel()
        if is_current and self._deferred:
            loop = asyncio.get_running_loop()
            self._deferral_end = loop.call_later(RECONNECT_S, self._count_deferred)

    def skip(self, record: Record) -> None:
        """Avoid a suspect whose calls time out, for ``SKIP_S``.

        The connection tests would not detect a hung process, because it still accepts connections.
        """
        if (target := _target(record)) in self._in_use and target not in self._skipped:
            self._skipped[target] = asyncio.get_running_loop().time() + SKIP_S
            self._on_change()

    def keep(self, lost: Iterable[Record], heard_ms: int) -> None:
        """Keep calling instances that are missing only because the registry has lost its data."""
        for record in lost:
            if record.site:
                continue

            silence = record.silence
            if silence is None or not _may_be_gone(record):
                silence = Silence("session", heard_ms, lease_ms=0)
            self.lost[_target(record)] = replace(record, suspect=True, silence=silence)
            self._lost_until_s = asyncio.get_running_loop().time() + LOST_S

    def forget_lost(self, changes: Iterable[Change]) -> None:
        """Stop keeping the lost instances that the registry knows again."""
        if not self.lost:
            return

        known_ids = {change.record.instance.id for change in changes}
        self.lost = {
            target: record
            for target, record in self.lost.items()
            if record.instance.id not in known_ids
        }

    def update(self) -> None:
        """Compare the failures with the view, before a pool is filled."""
        if not (self.dropped or self._failed_ms or self._skipped):
            return

        records = {_target(record): record for record in self._view.records.values()}
        records |= self.lost
        self._readmit_heard(records)
        self._drop_failed(records)

        suspects = {target for target, record in records.items() if record.suspect}
        suspects -= self.dropped.keys()
        self._skipped = {target: end for target, end in self._skipped.items() if target in suspects}

    def _readmit_heard(self, records: dict[Target, Record]) -> None:
        """Forget the dropped instances that were removed, or whose provider was heard again."""
        for target, since_ms in list(self.dropped.items()):
            if target not in records or _is_heard(records[target], since_ms):
                del self.dropped[target]

    def _drop_failed(self, records: dict[Target, Record]) -> None:
        """Drop the suspects to which a connection has failed since they were last heard."""
        for target, failed_ms in list(self._failed_ms.items()):
            record = records.get(target)
            if record is None:
                del self._failed_ms[target]
                self._deferred.discard(target)
                continue
            if target in self._deferred:
                continue

            heard_ms = _heard_ms(record)
            if _may_be_gone(record) and heard_ms <= failed_ms + MARGIN_MS:
                del self._failed_ms[target]
                self.dropped[target] = max(failed_ms, heard_ms)
                instance = record.instance
                log.warning(
                    "Instance %s/%s was dropped because %s.",
                    instance.service,
                    instance.id,
                    WHY_DROPPED,
                )

    def marked(self, records: Sequence[Record]) -> Sequence[Record]:
        """Return the records for a pool, in which those that must get no calls are critical."""
        if self.dropped:
            records = _mark_failed(records, self.dropped)

        # A skipped instance still gets calls if there is no other.
        if self._skipped:
            without_skipped = _mark_failed(records, self._skipped)
            if any(map(is_resolvable, without_skipped)):
                return without_skipped
        return records

    def use(self, suspects: Iterable[Record]) -> None:
        """Test the suspects that the pools use or skip, and forget the other lost instances."""
        skipped = {
            target: record for target, record in self._in_use.items() if target in self._skipped
        }
        self._in_use = skipped | {_target(record): record for record in suspects}
        self.lost = {
            target: record for target, record in self.lost.items() if target in self._in_use
        }

        for target in self._tests.keys() - self._in_use.keys():
            self._tests.pop(target).cancel()
        self._start_tests()

    def stop(self) -> None:
        """End all connection tests, and cancel the timer for deferred failures."""
        self.set_view_current(False)
        self._skipped.clear()
        self.use(())

    def _start_tests(self) -> None:
        waiting = [target for target in self._in_use if target not in self._tests]
        room = PROBED_MAX - len(self._tests)
        for target in sample(waiting, min(len(waiting), room)):
            test = partial(self._test, target, self._in_use[target])
            self._tests[target] = start_task("suspect test", test)

    async def _test(self, target: Target, record: Record) -> None:
        """Test one suspect, and keep its place in ``_tests`` until the next test is due."""
        is_tested = _may_be_gone(record) and record.instance.port != NO_PORT
        if is_tested and await _fails(record.instance, self._names):
            self.note_failure(record)
        await asyncio.sleep(PROBE_S)
        self._end_test(target)

    @never_raises  # A task that has left ``_tests`` must not restart.
    def _end_test(self, target: Target) -> None:
        """Start the next tests, and forget the skipped and lost instances that have expired."""
        del self._tests[target]
        self._start_tests()

        now_s = asyncio.get_running_loop().time()
        skipped = {target: end for target, end in self._skipped.items() if now_s < end}
        lost = self.lost if now_s < self._lost_until_s else {}
        if (skipped, lost) != (self._skipped, self.lost):
            self._skipped = skipped
            self.lost = lost
            self._on_change()

    def _count_deferred(self) -> None:
        self._deferred.clear()
        self._on_change()


def _target(record: Record) -> Target:
    return record.instance.id, record.instance.host, record.instance.port


def _may_be_gone(record: Record) -> bool:
    """Return True if an instance is suspect for another reason than a check that timed out."""
    return record.suspect and not (record.silence and record.silence.source == "timeout")


def _heard_ms(record: Record) -> int:
    return record.silence.heard_ms if record.silence else 0


def _is_heard(record: Record, since_ms: int) -> bool:
    """Return True if the registry has heard from an instance's provider after ``since_ms``."""
    if not record.suspect:
        return record.health != "critical"  # An eviction can make a silent instance critical.
    return _heard_ms(record) > since_ms and not is_unconfirmed(record)


def _mark_failed(records: Sequence[Record], targets: Container[Target]) -> list[Record]:
    return [_failed(record) if _target(record) in targets else record for record in records]


def _failed(record: Record) -> Record:
    return replace(record, health="critical", suspect=True, why=WHY_DROPPED)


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
