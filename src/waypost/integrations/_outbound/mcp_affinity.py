"""Remembers which replica of an MCP server holds each session, task or unfinished call."""

from collections import OrderedDict, defaultdict
from time import monotonic
from typing import Final

from waypost._balance import TrackedEndpoint
from waypost._client.service import LiveService
from waypost._protocol.mcp_a2a.mcp_messages import Handle, HandleKind

HANDLES_MAX: Final = 10_000
"""The maximum number of handles of each kind. The least recently used handle is evicted first.

This is far more than one client has open at a time, and takes about 2 MB.
"""
DRAINED_S: Final = 120.0
"""How long after its last use a handle still leads to a replica that was drained and removed.

Such a replica keeps serving for a while. Much later, its address may belong to another service.
"""
_LONG_LIVED: Final[tuple[HandleKind, ...]] = ("session", "task", "state")


class Affinity:
    """A bounded map from handles to the replicas that issued them."""

    def __init__(self, service: LiveService) -> None:
        self.service = service
        # Each kind has its own limit, so that a flood of event ids cannot evict a task.
        self._kinds = defaultdict[HandleKind, OrderedDict[int, tuple[TrackedEndpoint, float]]](
            OrderedDict
        )

    def __contains__(self, handle: Handle) -> bool:
        return handle[1] in self._kinds[handle[0]]

    def note(self, handle: Handle, replica: TrackedEndpoint) -> None:
        kind, key = handle
        known = self._kinds[kind]
        # A marked call has picked the replica from another pool.
        known[key] = self.service.pool.find(replica.id) or replica, monotonic()
        known.move_to_end(key)
        if len(known) > HANDLES_MAX:
            known.popitem(last=False)
        if kind in _LONG_LIVED:
            self.service.holders.add(self)

    def forget(self, handle: Handle) -> None:
        self._kinds[handle[0]].pop(handle[1], None)

    def find(self, handle: Handle) -> TrackedEndpoint | None:
        """Return the replica of a handle, or None if the handle is unknown or the replica gone."""
        entry = self._kinds[handle[0]].get(handle[1])
        if entry is None or not self._may_serve(*entry):
            return None
        self._kinds[handle[0]].move_to_end(handle[1])
        return entry[0]

    def release_if_unused(self) -> None:
        """Let the client release the service, unless a replica still holds long-lived state."""
        entries = (entry for kind in _LONG_LIVED for entry in self._kinds[kind].values())
        if not any(self._may_serve(*entry) for entry in entries):
            self.service.holders.discard(self)

    def _may_serve(self, replica: TrackedEndpoint, used_s: float) -> bool:
        if (current := self.service.pool.find(replica.id)) is not None:
            return current is replica
        return replica.record.health == "draining" and monotonic() < used_s + DRAINED_S
