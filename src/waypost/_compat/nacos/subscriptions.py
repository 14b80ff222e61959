"""Push service and configuration changes to subscribed clients.

Each subscription has at most one push in flight. Changes that occur before its acknowledgement are
merged into the next push, so a slow client needs no queue. Unacknowledged pushes are resent. The
drain of an instance waits for the acknowledgements, which show that the clients know of it.

``Subscriber`` holds the subscriptions of one connection, and ``Pusher`` decides when they push.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable
from typing import Final

from waypost._base.protocol.native.wire import WATCHES_PER_CONNECTION_MAX
from waypost._compat.nacos.catalog_view import CatalogView
from waypost._compat.nacos.configs import key_of
from waypost._compat.nacos.grpc_connection import GrpcConnection
from waypost._compat.nacos.host_list import HostList, push_ids
from waypost._compat.nacos.payloads import ConfigId, payload_of
from waypost._server.catalog.rows import Records
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.limits import Usage
from waypost._server.registry.auth.principals import Principal, identity_usage
from waypost._server.registry.reads.watcher import ChangeBatch, WatchOptions
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Denied, Overloaded

# An unacknowledged push is resent after this time, which is Nacos's default request timeout.
REPEAT_NS: Final = 3_000_000_000
# A subscription's estimated memory for each byte of its names and filters.
_BYTES_PER_NAME_BYTE: Final = 3

# The pause between batches of pushes. The first change is pushed immediately, and changes during
# the pause are combined into the next batch.
_GATHER_S: Final = 0.01


class Pusher:
    def __init__(self, clock: Callable[[], int]) -> None:
        self.clock = clock
        self._due: dict[PushSubscription, None] = {}
        self._task: asyncio.Task[None] | None = None

    def schedule(self, subscription: PushSubscription) -> None:
        self._due[subscription] = None
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        while self._due:
            due = self._due
            self._due = {}
            async for subscription in cooperatively(due):
                await subscription.prepare()
                subscription.client.send(subscription)
            await asyncio.sleep(_GATHER_S)


class PushSubscription(ABC):
    """One client's subscription to a service or a configuration.

    ``changed`` makes a push due and schedules it with the ``Pusher``. The ``Subscriber`` sends the
    push once the previous one has been acknowledged, and calls ``confirm`` on each acknowledgement.
    """

    def __init__(self, client: Subscriber, principal: Principal | None, size: int) -> None:
        self.client = client

        # The approximate number of bytes that the subscription's names and filters use.
        self.size = size

        self.usage: Usage | None = identity_usage(principal)
        self.client_info = client.client_info_of(principal)
        self.is_due = False  # Whether a change has occurred since the most recent push was built.

        # Whether the subscription has ended although its client may still be running.
        self.is_dropped = False

        self.push_id = ""
        self.pushed_ns = 0

    def changed(self) -> None:
        self.is_due = True
        self.client.pusher.schedule(self)

    @abstractmethod
    def begin(self) -> None:
        """Start watching for changes."""

    @abstractmethod
    def end(self) -> None:
        """Stop watching for changes."""

    @abstractmethod
    def require_grant(self, view: CatalogView) -> None:
        """Raise ``Denied`` unless the principal would get the same subscription now."""

    @abstractmethod
    def next_push(self) -> tuple[str, bytes]:
        """Return the id and payload of the next push. An unchanged id means unchanged data."""

    async def prepare(self) -> None:
        """Do the slow part of ``next_push`` in time slices."""
        return

    def confirm(self) -> None:
        """Record that the client has received the most recent push."""
        return


class ServiceSubscription(PushSubscription):
    """A subscription to the Waypost services that one Nacos service name maps to.

    ``is_slow`` and the ``send_*`` methods implement the protocol ``watcher.Reader``, through which
    the registry delivers the events of a watch.
    """

    is_slow = False  # The subscription is never slow, because an event only marks a push as due.

    def __init__(
        self, client: Subscriber, principal: Principal | None, hosts: HostList, clusters: str
    ) -> None:
        name_bytes = len(f"{hosts.name.grouped}{clusters}".encode())
        super().__init__(client, principal, size=_BYTES_PER_NAME_BYTE * name_bytes)
        self._reads = hosts.reads
        self._principal = principal
        self._hosts = hosts
        self._clusters = clusters
        self._revision = self._reads.revision

    def begin(self) -> None:
        self._watchers = [
            self._reads.begin_watch(service, self, self._revision, WatchOptions(confirms=True))
            for service in self._hosts.services
        ]
        # Always send an initial push. A client that resubscribes after a failover ignores the host
        # list in the subscribe response.
        self.changed()

    def end(self) -> None:
        while self._watchers:
            watcher = self._watchers.pop()
            watcher.is_dropped = self.is_dropped
            self._reads.end_watch(watcher)

    def require_grant(self, view: CatalogView) -> None:
        if view.host_list(self._hosts.name, self._principal).services != self._hosts.services:
            raise Denied("The grants for this service have changed. Subscribe again.")

    async def prepare(self) -> None:
        if self.is_due:
            await self._hosts.prepare()

    def next_push(self) -> tuple[str, bytes]:
        push = self._hosts.push(self._clusters)
        self._revision = self._hosts.revision
        if not self._hosts.is_current:  # The service changed while the push was prepared.
            self.changed()
        return push

    def confirm(self) -> None:
        for watcher in self._watchers:
            self._reads.confirm_watch(watcher, self._revision, {})

    def send_snapshot(self, revision: int, records: Records) -> None:  # noqa: ARG002
        self.changed()

    def send_changes(self, batch: ChangeBatch) -> None:  # noqa: ARG002
        self.changed()

    def send_bookmark(self, revision: int) -> None:
        pass


class ConfigSubscription(PushSubscription):
    """A subscription to a configuration.

    A push only notifies the client of a change. The client then fetches the new content.
    """

    def __init__(
        self, client: Subscriber, principal: Principal | None, reads: ReadView, config: ConfigId
    ) -> None:
        self._key = key_of(config, principal)
        super().__init__(client, principal, size=_BYTES_PER_NAME_BYTE * len(self._key.encode()))
        self._reads = reads
        self._fields = config.as_sent()

    def begin(self) -> None:
        self._stop = self._reads.key_waits.on_key(self._key, self.changed)

    def end(self) -> None:
        self._stop()

    def require_grant(self, view: CatalogView) -> None:  # noqa: ARG002
        # The lookup raises ``Denied`` if the principal may no longer read the key.
        self._reads.catalog.keys.find(self._key)

    def next_push(self) -> tuple[str, bytes]:
        push_id = next(push_ids)
        body = {"requestId": push_id, "module": "config", **self._fields}
        return push_id, payload_of("ConfigChangeNotifyRequest", body)


class Subscriber:
    def __init__(
        self,
        pusher: Pusher,
        connection: GrpcConnection,
        client_info_of: Callable[[Principal | None], ClientInfo],
    ) -> None:
        self.pusher = pusher
        self.client_info_of = client_info_of
        self._connection = connection
        self._subscriptions: dict[Hashable, PushSubscription] = {}
        # The subscriptions that have a push in flight, by the id of that push.
        self._unacknowledged: dict[str, PushSubscription] = {}

    def subscribe(self, key: Hashable, subscription: PushSubscription) -> None:
        self.unsubscribe(key)
        if len(self._subscriptions) >= WATCHES_PER_CONNECTION_MAX:
            raise Overloaded(
                f"This connection has reached the limit of {WATCHES_PER_CONNECTION_MAX} "
                "subscriptions. Cancel some of them first."
            )

        subscription.client_info.hold_watch(subscription.usage, subscription.size)
        self._subscriptions[key] = subscription
        subscription.begin()

    def unsubscribe(self, key: Hashable) -> None:
        if subscription := self._subscriptions.pop(key, None):
            subscription.end()
            subscription.is_due = False
            self._unacknowledged.pop(subscription.push_id, None)
            subscription.client_info.release_watch(subscription.usage, subscription.size)

    def require_grants(self, view: CatalogView) -> None:
        for subscription in self._subscriptions.values():
            subscription.require_grant(view)

    def close(self, *, is_dropped: bool) -> None:
        """End all subscriptions. ``is_dropped`` means that the client may still be running."""
        for key, subscription in list(self._subscriptions.items()):
            subscription.is_dropped = is_dropped
            self.unsubscribe(key)

    def send(self, subscription: PushSubscription) -> None:
        """Send a push if one is due. An error closes only this connection."""
        if subscription.is_due and subscription.push_id not in self._unacknowledged:
            try:
                self._push(subscription)
            except Exception as error:  # noqa: BLE001 - the other subscribers must get their pushes
                self._connection.fail(error)

    def _push(self, subscription: PushSubscription) -> None:
        subscription.is_due = False
        push_id, payload = subscription.next_push()
        # The client already has this data, so confirm the update without sending a push.
        if push_id == subscription.push_id:
            subscription.confirm()
            return

        subscription.push_id = push_id
        subscription.pushed_ns = self.pusher.clock()
        self._unacknowledged[push_id] = subscription
        if self._connection.is_slow_after_flush():
            # Do not send yet. Backdate the push, so that the next ``repeat_pushes`` retries it.
            subscription.pushed_ns -= REPEAT_NS
        else:
            self._connection.push(payload)

    def acknowledged(self, push_id: str) -> None:
        if subscription := self._unacknowledged.pop(push_id, None):
            subscription.confirm()
            if subscription.is_due:
                self.pusher.schedule(subscription)

    def repeat_pushes(self, now_ns: int) -> None:
        """Schedule a new push for each one that has gone unacknowledged for ``REPEAT_NS``."""
        for push_id, subscription in list(self._unacknowledged.items()):
            if (
                now_ns - subscription.pushed_ns >= REPEAT_NS
                and not self._connection.is_slow_after_flush()
            ):
                del self._unacknowledged[push_id]
                subscription.push_id = ""  # Otherwise ``_push`` would skip an unchanged list.
                subscription.changed()
