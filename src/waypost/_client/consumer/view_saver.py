"""Decides when a live view is saved to the cache, which stands in for an unreachable registry."""

from collections.abc import Callable
from typing import Final

from waypost._client.consumer.cached_service import CachedService
from waypost._client.consumer.view import FROM_WATCH, View
from waypost._client.consumer.view_context import ViewContext
from waypost.model import ServiceName

RESAVE_S: Final = 60.0
"""How often an unchanged view is rewritten to the disk cache.

Rewriting updates the entry's timestamp, so that current data does not appear stale.
"""


class ViewSaver:
    """Saves one view to the cache. The owner sets ``has_unsaved_changes`` after each change."""

    def __init__(
        self, view: View, context: ViewContext, build_entry: Callable[[], CachedService]
    ) -> None:
        self._view = view
        self._context = context
        self._build_entry = build_entry
        self.has_unsaved_changes = True
        self._saved_at = 0.0
        """The event loop time of the last save."""

    def save_if_due(self, service: ServiceName, now: float) -> None:
        """Schedule a write to disk if the view has changed, or if ``RESAVE_S`` has passed."""
        if not self._is_cacheable(service):
            return
        if self.has_unsaved_changes or now - self._saved_at > RESAVE_S:
            self.has_unsaved_changes = False
            self._saved_at = now
            self._context.cache.write_later(service, self._build_entry)

    def save_before_removal(self, service: ServiceName) -> None:
        """Cache the instances of a view that is being removed, for use during a later outage."""
        cache = self._context.cache
        # Don't let the names of services that are gone push useful entries out of the cache.
        is_useful = self._view.records or cache.remembers(service)
        if is_useful and self._is_cacheable(service):
            cache.remember(self._build_entry())

    def _is_cacheable(self, service: ServiceName) -> bool:
        """Return True if a watch delivers the view, and the view is that of a single service."""
        # After a restore from a backup, the view holds on to its earlier instances until their
        # providers reconnect. Other processes need those instances too, so the old entry must stay.
        is_holding = bool(self._view.held) and self._view.awaits_providers
        return bool(service) and self._view.source == FROM_WATCH and not is_holding
