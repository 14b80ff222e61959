"""Keep using instances whose leases have expired while a service has no registered instance.

An expired lease only shows that a provider cannot reach the registry. Without a registry, the
consumer would still call that provider, so it does the same here. An expired instance is used while
both of these conditions hold:

- The registry lists it in response to ``EXPIRED``. Only the registry can know whether the instance
  was drained, deregistered or revoked, or whether its address belongs to another instance now. If
  the registry is unreachable, its last response applies.
- It accepts TCP connections, and its last calls have not failed.

Checking takes a round trip. An instance that was in use when it was removed stays in use during
that time, so that no call fails in between.

Nothing is requested or probed unless a service has lost its last instance.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from waypost._client.connection import Connection
from waypost._client.host_names import HostNames, connect_to_any
from waypost._client.view import WHY_MISSED, View
from waypost._protocol import wire
from waypost._protocol.queries import select
from waypost.errors import WaypostError
from waypost.model import Change, Instance, InstanceId, Query, Record, ServiceName, is_resolvable

log = logging.getLogger("waypost.client")

WHY_LAST_RESORT: Final = "lease expired; used as a last resort"
_MAY_HAVE_EXPIRED: Final = ("lease expired", "connection lost", WHY_MISSED)
"""The prefixes of the removal reasons after which a provider may still be running."""
POLL_S: Final = 0.5
"""The interval between requests to the registry, which bounds the use of a withdrawn instance."""
PROBE_S: Final = 2.0
"""The interval between connection tests. It is long enough to add little load to the instances."""
TIMEOUT_S: Final = 2.0
"""The timeout of a request or a connection test. It allows TCP to retransmit one lost packet."""
LOOKUP_WAIT_S: Final = 0.5
"""How long a connection test waits for a name lookup, which then continues in the background.

Watchers and drains wait for the first test, so it must not last as long as a slow lookup.
"""
SKIP_S: Final = 30.0
"""How long an instance is not used after it has failed consecutive calls.

A hung process still accepts connections, so most calls would otherwise wait for their timeout.
"""


class LastResort:
    """The expired instances of one service that may still be called."""

    def __init__(
        self,
        service: ServiceName,
        view: View,
        connection: Callable[[], Connection | None],
        on_change: Callable[[], None],
    ) -> None:
        self._service, self._view = service, view
        self._connection, self._on_change = connection, on_change
        self._queries: WeakKeyDictionary[object, Query] = WeakKeyDictionary()
        """The queries of the subscribers that have no registered instance."""
        self._removed: dict[InstanceId, Record] = {}
        """The instances that have just been removed and were not yet checked."""
        self._listed: dict[InstanceId, Record] = {}
        self._listed_at = ("", 0)
        """The cluster id and the revision of ``_listed``."""
        self._responding: set[InstanceId] = set()
        self._skipped_until: dict[InstanceId, float] = {}
        self._usable: dict[InstanceId, Record] = {}
        self._until_s = 0.0
        self._task: asyncio.Task[None] | None = None
        self._has_removals = asyncio.Event()
        self._is_logged = False
        self.is_checking = False
        """Whether some usable instances have not been checked since they were removed."""

    def note(self, changes: Iterable[Change]) -> None:
        """Process changes of the view, before the subscribers are refreshed."""
        for change in changes:
            record, instance_id = change.record, change.record.instance.id
            for records in (self._removed, self._listed, self._usable):
                records.pop(instance_id, None)
            may_have_expired = change.kind == "down" and record.why.startswith(_MAY_HAVE_EXPIRED)
            if may_have_expired and not record.site and is_resolvable(record):
                self._removed[instance_id] = self._usable[instance_id] = _marked(record)
                self._responding.add(instance_id)
                self._until_s = asyncio.get_running_loop().time() + wire.EXPIRED_MS / 1000
                self._has_removals.set()
                self.is_checking = True

    def records_for(self, subscriber: object, query: Query, *, is_needed: bool) -> list[Record]:
        """Return the expired instances for a subscriber, and track whether it needs any."""
        if not is_needed:
            self._queries.pop(subscriber, None)
            return []
        self._queries[subscriber] = query
        if self._task is None and self._until_s:
            self._task = asyncio.get_running_loop().create_task(self._run())
        return select(self._usable.values(), query)

    def stop_if_unneeded(self) -> None:
        """Stop checking if all subscribers have registered instances."""
        if not self._queries:
            self.stop()

    def stop(self) -> None:
        """Stop checking, and forget all instances."""
        if self._task is not None:
            self._task.cancel()
        self._task, self.is_checking, self._is_logged = None, False, False
        self._removed, self._listed, self._usable, self._skipped_until = {}, {}, {}, {}
        self._responding = set()

    def skip(self, instance_id: InstanceId) -> None:
        """Stop using an instance for a while, because its calls fail."""
        if instance_id in self._usable:
            self._skipped_until[instance_id] = asyncio.get_running_loop().time() + SKIP_S
            self._publish()

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        probing: asyncio.Task[None] | None = None
        probe_at_s, names = 0.0, HostNames(forgets_deleted=True)
        async with asyncio.TaskGroup() as tasks:
            while loop.time() < self._until_s:
                self._has_removals.clear()
                await self._request()
                if not self._listed and not self._removed:
                    break
                self._publish()
                if self.is_checking:
                    await self._probe(names)
                    self.is_checking, probe_at_s = bool(self._removed), loop.time() + PROBE_S
                    self._on_change()
                elif loop.time() >= probe_at_s and (probing is None or probing.done()):
                    probing = tasks.create_task(self._probe(names))
                    probe_at_s = loop.time() + PROBE_S
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S):
                        await self._has_removals.wait()
            if probing is not None:
                probing.cancel()
        self._task, self._until_s = None, 0.0
        self.stop()
        self._on_change()

    async def _request(self) -> None:
        """Replace the list of expired instances, unless the node is unreachable or lags behind."""
        removed, connection, revision = list(self._removed), self._connection(), self._view.revision
        if connection is not None:
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    body = await connection.request(wire.EXPIRED, wire.encode(self._service))
            except TimeoutError:
                pass
            except WaypostError as error:
                if not error.retryable:  # The node is too old, or the client has lost its grant.
                    self._listed = {}
            else:
                self._take(connection.welcome.cluster, wire.decode_resolved(body), revision)
        for instance_id in removed:
            self._removed.pop(instance_id, None)

    def forget_revision(self) -> None:
        """Accept the next list at any revision, because the registry has lost writes."""
        self._listed_at = ("", 0)

    def _take(self, cluster: str, response: wire.Resolved, view_revision: int) -> None:
        listed_in, listed_at = self._listed_at
        if response.revision >= max(view_revision, listed_at if cluster == listed_in else 0):
            self._listed_at = cluster, response.revision
            self._listed = {
                record.instance.id: _marked(record)
                for query in self._queries.values()
                for record in select(response.records, query)
            }

    async def _probe(self, names: HostNames) -> None:
        instances = [record.instance for record in self._listed.values()]
        results = await asyncio.gather(*(_may_be_up(each, names) for each in instances))
        for instance, is_responding in zip(instances, results, strict=True):
            (self._responding.add if is_responding else self._responding.discard)(instance.id)
        self._publish()

    def _publish(self) -> None:
        now_s = asyncio.get_running_loop().time()
        known = self._listed | self._removed
        self._responding.intersection_update(known)
        self._skipped_until = {key: end for key, end in self._skipped_until.items() if end > now_s}
        usable = {key: known[key] for key in self._responding if key not in self._skipped_until}
        if usable != self._usable:
            self._usable = usable
            self._on_change()
        if usable and not self._is_logged and not self.is_checking:
            self._is_logged = True
            log.warning(
                "Service %s has no registered instance. Calling %d expired instances that still "
                "respond.",
                self._service,
                len(usable),
            )


def _marked(record: Record) -> Record:
    return replace(record, suspect=True, why=WHY_LAST_RESORT)


async def _may_be_up(instance: Instance, names: HostNames) -> bool:
    """Return False if a connection to the instance fails. A slow name lookup is no failure."""
    addresses = None
    try:
        async with asyncio.timeout(LOOKUP_WAIT_S):
            addresses = await names.resolve(instance.host)
        async with asyncio.timeout(TIMEOUT_S):
            transport = await connect_to_any(asyncio.Protocol(), addresses, instance.port)
    except TimeoutError:
        return addresses is None
    except (OSError, UnicodeError):
        return False
    transport.close()
    return True
