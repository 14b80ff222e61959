"""Decide which suspect instances of a service this consumer still calls.

An instance is *suspect* if the registry has stopped hearing from its provider. The instance may be
dead, or only cut off from the registry, so the consumer judges it by its own experience:

- A suspect stays in use while it works.
- A suspect is *skipped* after its calls have failed without a response. For ``SKIP_S``, it then
  gets calls only if there is no other instance.
- A suspect is *dropped* after a connection to it has failed. Another program may take over its
  address, so it gets no calls even if it is the last instance. It is used again once the registry
  hears from its provider.

``FailedConnections`` decides which failures are recent enough to drop a suspect.

An instance also counts as a suspect if it is *lost*: the registry has lost its data, and the
provider has not registered the instance again (see ``LostInstances``).
"""

import asyncio
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from waypost._client.consumer.failed_connections import FailedConnections
from waypost._client.consumer.lost_instances import LostInstances
from waypost._client.consumer.suspect_probes import SuspectProbes
from waypost._client.consumer.suspect_records import (
    Target,
    last_heard_ms,
    target_of,
    was_heard_after,
)
from waypost._client.consumer.view import View
from waypost._os.safe_logging import SafeLogger
from waypost.model import Record, is_resolvable

log = SafeLogger("waypost.client")

WHY_DROPPED: Final = "it has lost the registry, and this consumer could not reach it"
SKIP_S: Final = 30.0
"""How long a suspect is avoided after timeouts. It is not dropped, because it may only be slow."""


class Suspects:
    """The suspect instances of one view. Only the client loop may use this class.

    Consumers report their experience with ``note_failure`` and ``skip``. ``on_change`` then asks
    the owner to fill its instance pools again, which takes three calls in this order:

    1. ``update`` decides which instances are dropped.
    2. ``mark_avoided`` returns the records for a pool.
    3. ``set_in_use`` receives the suspects that the pools have chosen, and starts to test them.
    """

    def __init__(self, view: View, on_change: Callable[[], None]) -> None:
        self._view = view
        self._on_change = on_change
        self.lost = LostInstances()
        self.failures = FailedConnections(on_deferral_ended=on_change)
        """The failed connections to the instances that are not dropped."""
        self._in_use: dict[Target, Record] = {}
        """The suspects that the pools use or skip."""
        self._probes = SuspectProbes(on_failure=self.note_failure, on_tick=self._expire)

        self._skipped_until: dict[Target, float] = {}
        """The event loop time until which each skipped instance is avoided."""
        self.dropped: dict[Target, int] = {}
        """The dropped instances, each with a Unix time in milliseconds.

        An instance is used again once the registry has heard its provider after that time.
        """

    # Reports

    def note_failure(self, record: Record) -> None:
        """Record that a connection to an instance has failed."""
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
            if target not in records or was_heard_after(records[target], dropped_ms):
                del self.dropped[target]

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
        self._probes.set_suspects(in_use)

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
