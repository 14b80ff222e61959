"""Keeps instances in use that are missing only because the registry has lost its data.

After a restart without data or a restore from a backup, the registry does not list an instance
until its provider registers it again. The instance may be running all the same. A consumer
therefore keeps calling it as a suspect instance, until a connection fails or ``LOST_S`` has passed.
"""

import asyncio
from collections.abc import Container, Iterable
from typing import Final

from msgspec.structs import replace

from waypost._client.consumer.suspect_records import Target, may_be_gone, target_of
from waypost.model import Change, Record, Silence

LOST_S: Final = 3_600.0
"""How long the instances that the registry has lost stay in use. It is the default hold time."""


class LostInstances:
    """The instances of one view that the registry has lost, and that are still in use."""

    def __init__(self) -> None:
        self.records: dict[Target, Record] = {}
        self._expires_at = 0.0
        """The event loop time at which all records expire."""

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
                # Describe the instance as if its provider's session had gone silent, so that it is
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
