"""Delays the start of a watch while the connected node is behind the client's own data.

A view never goes back to an older state. If the node's revision is lower than that of the view or
the cache, the client therefore keeps its data, and polls the node's status. The wait ends in one of
two ways:

- The node reaches the client's revision.
- The node reports that it has every committed write, but its revision is still lower. The registry
  has then lost writes, and the view must start again from a snapshot.
"""

import asyncio
from enum import Enum, auto

from waypost._client.consumer.cached_service import is_older
from waypost._client.consumer.live_view import LiveView
from waypost._client.consumer.node_progress import NodeProgress


class NodeVerdict(Enum):
    """The result of comparing a node with the client's data."""

    READY = auto()
    """The watch can start."""
    BEHIND = auto()
    """The node may still catch up, so the watch must wait."""
    LOST_WRITES = auto()
    """The node will not catch up, because the registry has lost the client's newer state."""


class CatchUpWait:
    """The wait of one view for its node."""

    def __init__(self, live_view: LiveView) -> None:
        self._live_view = live_view
        self._since: float | None = None
        """The event loop time at which the wait began, or None if the view is not waiting."""

    def start(self) -> None:
        """Start the wait, because the node has sent a snapshot that is older than the view."""
        self._since = asyncio.get_running_loop().time()

    def end(self) -> None:
        self._since = None

    def check(self, node: NodeProgress) -> NodeVerdict:
        """Compare the node with the client's data, and start the wait if the node is behind.

        A view without data is then loaded from the cache, so that it is usable during the wait.
        """
        if not self._is_behind(node):
            return NodeVerdict.READY

        since = self._since
        if since is None:
            since = asyncio.get_running_loop().time()
            self._since = since
            self._live_view.load_from_cache()

        was_complete_during_wait = node.current_at >= since
        return NodeVerdict.LOST_WRITES if was_complete_during_wait else NodeVerdict.BEHIND

    def _is_behind(self, node: NodeProgress) -> bool:
        """Return True if watching on this node would replace the data with an older state."""
        # A node with a quorum normally resumes a watch correctly even if it lags, so no comparison
        # is needed. If it sends an old snapshot instead, the watch calls ``start``.
        has_quorum = not node.is_stale
        can_resume = self._live_view.cached_revision == 0  # Data from the cache needs a snapshot.
        is_waiting = self._since is not None
        if has_quorum and can_resume and not is_waiting:
            return False

        entry = self._live_view.cached()
        return entry is not None and is_older(node.cluster, node.revision, node.as_of_ms, entry)
