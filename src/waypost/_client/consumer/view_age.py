"""Tells when the data of a live view was last known to match the registry."""

import time

from waypost._client.consumer.cached_service import as_of_ms_of
from waypost._client.consumer.view import FROM_WATCH, View
from waypost._client.consumer.view_context import ViewContext


class ViewAge:
    """The age of one view's data.

    While a watch delivers the data, the view is as current as the latest contact with the node.
    Otherwise, it was last current at ``checkpoint_ms``.
    """

    def __init__(self, view: View, context: ViewContext) -> None:
        self._view = view
        self._context = context
        self.checkpoint_ms = 0
        """The Unix time at which the view was last current, as of the latest connect, disconnect
        or load from the cache.
        """

    def checkpoint(self) -> None:
        """Record when the view was last current, because the connection is about to change."""
        self.checkpoint_ms = self.view_current_at_ms()

    def view_current_at_ms(self) -> int:
        """Return the Unix time at which the view last matched the registry, in milliseconds."""
        last_contact_at_ms = self._context.last_contact_at_ms()
        is_connected = last_contact_at_ms != 0
        if not (self._view.source == FROM_WATCH and is_connected):
            return self.checkpoint_ms

        node = self._context.node
        if node is not None and node.is_stale:
            # For a node without a quorum, ``last_contact_at_ms`` is the time at which the node was
            # last current. The view may have been current later than that, through another node.
            return max(self.checkpoint_ms, last_contact_at_ms)
        return last_contact_at_ms

    @property
    def oldest_record_at_s(self) -> float:
        """The most recent Unix time at which all records were known to be up to date.

        This can be earlier than the view's own time, because the registry's copy of a remote site
        may itself be out of date.
        """
        records = list(self._view.records.values())
        at_ms = self.view_current_at_ms()
        return min((as_of_ms_of(record, at_ms) for record in records), default=at_ms) / 1000

    @property
    def seconds(self) -> float:
        """The time since all records were last known to be up to date."""
        return max(0.0, time.time() - self.oldest_record_at_s)
