"""Maintain the summary of changes, from which an agent finds its outdated cache entries.

The summary consists of a random *epoch*, followed by one-byte counters (see ``change_counters``).
A counter increases when one of the services that map to it changes. A new epoch tells the agents
that any cached data may be outdated.
"""

import secrets
from collections.abc import Iterable
from typing import Final

from waypost._protocol.native.change_counters import COUNTERS, EPOCH_BYTES, counter_of
from waypost._protocol.native.commands import (
    AddCredential,
    Apply,
    DropTrustRule,
    ObtainToken,
    PutApplication,
    PutIdentity,
    PutTrustRule,
    RevokeIdentity,
    SetAccess,
)
from waypost._server.catalog.state import Applied
from waypost._server.registry.operations.services import NodeRegistry
from waypost.model import Revision, ServiceName

_REVOKING: Final = (
    AddCredential,
    Apply,
    DropTrustRule,
    ObtainToken,
    PutApplication,
    PutIdentity,
    PutTrustRule,
    RevokeIdentity,
    SetAccess,
)
"""The commands that can end a token's access to data that an agent has cached."""


class ChangeSummary:
    """A node's summary of changes.

    Maintaining the summary slows writes, so it stays empty until the first agent asks for it.
    """

    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._summary = bytearray()

    def current(self) -> bytes:
        """Return the summary. The first call starts to maintain it."""
        if not self._summary:
            self._summary += secrets.token_bytes(EPOCH_BYTES) + bytes(COUNTERS)
            observers = self._registry.node.observers
            observers.on_services_changed.append(self._count)
            observers.on_applied.append(self._on_applied)
            self._registry.unfiltered.on_site_change(self._count)
        return bytes(self._summary)

    def _count(self, services: Iterable[ServiceName]) -> None:
        """Increase the one-byte counters of the services that have changed."""
        for counter in set(map(counter_of, services)):
            self._summary[counter] = (self._summary[counter] + 1) % 256

    def _on_applied(self, _: Revision, applied: Applied) -> None:
        if applied.rechecked:
            self._count(applied.rechecked)

        if applied.has_new_access and _may_revoke_access(applied):
            self._summary[:EPOCH_BYTES] = secrets.token_bytes(EPOCH_BYTES)


def _may_revoke_access(applied: Applied) -> bool:
    for _, commands, _ in applied.attributed:
        if any(isinstance(command, _REVOKING) for command in commands):
            return True
    return False
