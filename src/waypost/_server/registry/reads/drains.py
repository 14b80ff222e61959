"""Wait until the watchers on this node have confirmed that an instance is draining.

A drain marks an instance as draining at some revision. It then waits until every watcher of the
service has applied that revision, including the watchers that begin in the meantime.

There are three kinds of watchers:

- For a watcher without ``confirms``, the delivery of a revision counts as its confirmation.
- A watcher with ``confirms`` and ``send_request`` (a native client) confirms only on request, so
  that the node has no responses to read after ordinary changes.
- A watcher with ``confirms`` but without ``send_request`` confirms without being asked.

Each ``Watcher`` has four revisions, which normally advance in this order:

1. ``sent``: The node has sent the watcher all changes up to this revision.
2. ``awaited``: A drain needs the confirmation of this revision.
3. ``requested``: The node has asked the client to confirm this revision. It asks only for revisions
   that it has sent, so the request is delayed while the watcher is behind on its changes.
4. ``seen``: The client has confirmed this revision.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import NamedTuple

import msgspec

from waypost._server.registry.reads.watcher import ALL, Watcher
from waypost._server.runtime.chunking import Steps
from waypost.model import ServiceName


class Confirmations(NamedTuple):
    """The responses of one node's watchers to a drain."""

    watchers: int
    unseen: int  # The number of watchers that did not confirm in time.

    # The number of connections to the instance that the watchers have reported.
    connections: int = 0


class _Drain(msgspec.Struct, eq=False):
    """The watchers for which one drain is waiting."""

    service: str
    revision: int
    instance_id: str
    connections: int = 0  # The connections to the instance that the watchers have reported so far.
    total: int = 0  # The number of watchers, including those that are no longer in `waiting`.
    waiting: set[Watcher] = msgspec.field(default_factory=set[Watcher])
    done: asyncio.Event = msgspec.field(default_factory=asyncio.Event)

    def add(self, watchers: Collection[Watcher]) -> None:
        """Count watchers, and wait for those that are not known to have applied the revision."""
        revision = self.revision
        self.total += len(watchers)
        for watcher in watchers:
            # A dropped watcher has lost its connection.
            can_be_asked = watcher.send_request and not watcher.is_dropped
            if can_be_asked:
                # A confirmation also reports the client's open connections. Discard earlier
                # confirmations, so that the client is asked again and reports the current number.
                watcher.seen = 0
                watcher.requested = 0

            applied_revision = watcher.seen if watcher.confirms else watcher.sent
            if applied_revision < revision:
                self.waiting.add(watcher)
                watcher.awaited = max(watcher.awaited, revision)


# Waits like `Drains.all_seen` for an API's clients to confirm a service's current state. It takes
# the service and a timeout in seconds. It returns the number of clients, and the number of those
# that did not confirm.
Relay = Callable[[ServiceName, float], Awaitable[tuple[int, int]]]


class Drains:
    """The drains that are waiting for the watchers of one ``Watches`` object."""

    def __init__(
        self, by_service: Mapping[str, Collection[Watcher]], run: Callable[[Steps[None]], None]
    ) -> None:
        # The watchers of clients by service name or `ALL`, which `Watches` keeps current.
        self._by_service = by_service
        self._run = run  # Runs a generator in time slices.
        self.pending: list[_Drain] = []
        # The APIs that pass changes from an internal watch on to clients that confirm them.
        self.relays: list[Relay] = []

    def add_watcher(self, watcher: Watcher) -> None:
        """Make the unfinished drains of a service also wait for a watcher that has just begun."""
        for drain in self.pending:
            if watcher.service in (drain.service, ALL) and drain.waiting:
                drain.add([watcher])
        self.after_delivery(watcher)

    def remove_watcher(self, watcher: Watcher) -> None:
        """Stop waiting for a watcher that has ended.

        The caller omits this call if the watcher has lost its connection or was behind on its
        changes. Such a client may still call the instance, so it must count as unconfirmed.
        """
        for drain in self.pending:
            drain.waiting.discard(watcher)
        self._release_finished()

    def after_delivery(self, watcher: Watcher) -> None:
        """Obtain a confirmation of the revision that was sent last, if a drain needs one."""
        if not watcher.confirms:
            self.confirmed(watcher, watcher.sent)
        elif watcher.requested < watcher.awaited:
            watcher.request_confirmation()

    def confirmed(
        self, watcher: Watcher, revision: int, connections: Mapping[str, int] = {}
    ) -> None:
        """Record that a watcher has applied all changes up to ``revision``.

        ``connections`` has the number that the watcher has open to each draining instance.
        """
        watcher.seen = max(watcher.seen, revision)
        if self.pending:
            for drain in self.pending:
                if watcher.seen >= drain.revision and watcher in drain.waiting:
                    drain.waiting.remove(watcher)
                    drain.connections += connections.get(drain.instance_id, 0)
            self._release_finished()

    async def all_seen(
        self, service: str, revision: int, timeout_s: float, instance_id: str = ""
    ) -> Confirmations:
        """Wait until every watcher of a service has applied the ``revision`` of a drain."""
        drain = _Drain(service, revision, instance_id)
        relayed = asyncio.gather(*(relay(service, timeout_s) for relay in self.relays))
        try:
            watchers, unseen = await self._watchers_seen(drain, timeout_s)
            for relayed_watchers, relayed_unseen in await relayed:
                watchers += relayed_watchers
                unseen += relayed_unseen
        finally:
            relayed.cancel()
        return Confirmations(watchers, unseen, drain.connections)

    async def _watchers_seen(self, drain: _Drain, timeout_s: float) -> tuple[int, int]:
        """Wait for a drain. Return the number of watchers, and how many did not confirm."""
        for name in (drain.service, ALL):
            drain.add(self._by_service.get(name, ()))
        if not drain.waiting:
            return drain.total, 0

        self.pending.append(drain)
        try:
            self._run(self._request_confirmations(drain))
            async with asyncio.timeout(timeout_s):
                await drain.done.wait()
        except TimeoutError:
            pass
        finally:
            self.pending.remove(drain)
        return drain.total, len(drain.waiting)

    def _request_confirmations(self, drain: _Drain) -> Steps[None]:
        """Ask the watchers that have been sent the revision. The others are asked on delivery."""
        for watcher in list(drain.waiting):
            yield
            has_revision = watcher.sent >= drain.revision
            was_asked = watcher.requested >= drain.revision
            if watcher.is_active and has_revision and not was_asked:
                watcher.request_confirmation()

    def _release_finished(self) -> None:
        """Wake the drains that have no watcher left to wait for."""
        for drain in self.pending:
            if not drain.waiting:
                drain.done.set()
