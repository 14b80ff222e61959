"""Store the recent changes to routing rules and call settings.

These changes are not part of ``History``, so that a rollout stays visible while its instances
change frequently.
"""

from collections import deque
from itertools import takewhile
from typing import Final

import msgspec

from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.history import Author
from waypost._server.catalog.rows import pack
from waypost.model import Revision, ServiceName

# The encoded size of the retained changes. It fits about 700 rollouts with four steps each, or 20
# of the largest rules.
HISTORY_BYTES_MAX: Final = 2 << 20


class RuleChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A change to either the routing rule or the call settings of a service."""

    revision: Revision
    time_ms: int  # The Unix time according to the leader's clock.
    service: ServiceName
    author: Author

    # The rule after the change, without its URLs and callers, or None if it was removed.
    rule: RoutingRule | None

    # The new call settings, if they changed. `rule` then has no meaning.
    calls: CallSettings | None = None


class RuleHistory:
    """The recent changes to all rules, oldest first.

    Invariant: Every change after the revision ``floor`` is present.
    """

    def __init__(self) -> None:
        self.changes: deque[RuleChange] = deque()
        self.floor: Revision = 0
        self.floor_ms = 0  # The Unix time of the newest change that was dropped.
        self._size = 0

    def add(self, change: RuleChange) -> None:
        self.changes.append(change)
        self._size += len(pack(change))
        while self._size > HISTORY_BYTES_MAX:
            oldest = self.changes.popleft()
            self._size -= len(pack(oldest))
            self.floor = oldest.revision
            self.floor_ms = oldest.time_ms

    def services_after(self, revision: Revision) -> set[ServiceName] | None:
        """Return the services that have a change after a revision, or None if that is unknown."""
        if revision < self.floor:
            return None
        later = takewhile(lambda change: change.revision > revision, reversed(self.changes))
        return {change.service for change in later}
