"""Remembers failed connections to instances, and decides which of them show that one is gone.

An instance is *suspect* if the registry has stopped hearing from its provider. It counts as gone
if, in addition, a connection to it has failed since that last contact. A consumer often notices a
crash before the registry does, so the failure may come first. For example:

    10.0 s   The registry hears from the provider for the last time.
    10.5 s   The provider crashes, and a connection to it fails. The failure is remembered.
    12.0 s   The registry reports the instance as suspect, last heard at 10.0 s. It is gone.

A failure at 9.5 s would count too (see ``MARGIN_MS``), but one at 8.0 s would not.

While the registry is down, the failure of an instance that is not suspect yet is *deferred*: it
counts only once the registry has been back for ``RECONNECT_S``. Suppose that a power failure has
stopped all machines, and a provider works again before the registry does. The registry then reports
the instance as suspect until the provider reconnects. If the old failure counted at once, the
consumer would stop calling an instance that works.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from waypost._client.consumer.suspect_records import Target, last_heard_ms, may_be_gone, target_of
from waypost.model import Record

MARGIN_MS: Final = 1_000
"""A failure still counts if it came at most this long before the last contact with the provider."""
RECONNECT_S: Final = 10.0
"""How long a provider may take to be heard after an outage. It is the default lease."""


class FailedConnections:
    """The latest failed connection to each instance of one view."""

    def __init__(self, on_deferral_ended: Callable[[], None]) -> None:
        self._on_deferral_ended = on_deferral_ended
        self._failed_ms: dict[Target, int] = {}
        """The Unix time of each failure."""
        self._deferred: set[Target] = set()
        """The instances in ``_failed_ms`` whose failure does not count yet."""
        self._deferral_timer: asyncio.TimerHandle | None = None
        self._is_registry_up = False
        """Whether the view follows a node that has a quorum."""

    def __len__(self) -> int:
        return len(self._failed_ms)

    def add(self, record: Record) -> None:
        """Remember that a connection to an instance has failed just now."""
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
