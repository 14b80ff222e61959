"""Find the suspect and expired instances that still respond, while no healthy one precedes them.

An expired lease only shows that a provider cannot reach the registry. Without a registry, the
consumer would still call that provider, so it does the same here. An expired instance has the place
of a suspect one in ``_protocol.offers``, while both of these conditions hold:

- The registry lists it in response to ``EXPIRED``. Only the registry can know whether the instance
  was drained, deregistered or revoked, or whether its address belongs to another instance now. If
  the registry is unreachable, its last response applies.
- It accepts TCP connections, and its last calls have not all gone without a response.

No timer ends the use of an instance that responds, because each request names the instances in use,
and the node retains them. A restored or blank registry cannot list the instances that it has lost.
The request therefore includes them, and the node repeats those against which it has no evidence.

Under a split, the second condition also applies to suspect instances, so that a dead version gives
up its share. They stay in use if there is no alternative.

Checking takes a round trip. An instance that was in use when it was removed stays in use during
that time, so that no call fails in between.

Nothing is requested or probed unless the service, or a version with a share, has no healthy
instance.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from random import random
from typing import Final
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import replace

from waypost._client.connection import Connection
from waypost._client.host_names import HostNames, connect_to_any
from waypost._client.view import WHY_MISSED, View
from waypost._protocol import wire
from waypost._protocol.health_checks import WHY_MACHINE_DEAD
from waypost._protocol.offers import Offers
from waypost._protocol.queries import select
from waypost._protocol.routing import RoutingRule
from waypost.errors import WaypostError
from waypost.model import (
    Change,
    Instance,
    InstanceId,
    Query,
    Record,
    ServiceName,
    Source,
    is_pickable,
    is_resolvable,
)

log = logging.getLogger("waypost.client")

WHY_LAST_RESORT: Final = "lease expired; used as a last resort"
_WHY_UNRESPONSIVE: Final = "it has lost the registry and does not respond"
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
LOAD_WAIT_S: Final = 0.5
"""How long a new consumer waits for the expired instances before its first pick.

The time covers a request and a connection to a distant instance, but not a connection's timeout.
"""
CACHED_LOAD_WAIT_S: Final = 0.1
"""The same wait for a view from the cache, which must be usable within a second of its start.

The cache lists the expired instances, so the time only has to cover a refused connection.
"""
SKIP_S: Final = 30.0
"""How long an instance is not used after consecutive calls have had no response.

A hung process still accepts connections, so most calls would otherwise wait for their timeout.
"""
SUSPECTS_PROBED: Final = 16
"""How many suspect instances of a version are tested at a time.

The limit bounds the load on a large service. If none of them responds, the others are not used.
"""


class _Need(msgspec.Struct, frozen=True):
    """The state of a subscriber that lacks healthy instances."""

    query: Query
    source: Source
    lacking: set[str]
    """The versions with a share that have no healthy instance, or "" for the whole service."""
    offers: Offers
    """The order among the healthy instances alone, as the suspect ones may not respond."""
    suspects: list[Record]
    """The registered suspect instances whose connections are tested."""

    def wanted(self, records: Iterable[Record]) -> list[Record]:
        return list(filter(self.offers.serves, select(records, self.query)))


class LastResort:
    """The suspect and expired instances of one service that may still be called."""

    def __init__(
        self,
        service: ServiceName,
        view: View,
        connection: Callable[[], Connection | None],
        on_change: Callable[[], None],
    ) -> None:
        self.service, self._view = service, view
        self._connection, self._on_change = connection, on_change
        self._needs: WeakKeyDictionary[object, _Need] = WeakKeyDictionary()
        self._removed: dict[InstanceId, Record] = {}
        """The instances that have just been removed and were not yet checked."""
        self._listed: dict[InstanceId, Record] = {}
        self._listed_at = ("", 0)
        """The cluster id and the revision of ``_listed``."""
        self._lost: dict[InstanceId, Record] = {}
        """The listed instances that the registry has lost with its data."""
        self._lost_since = 0
        """The revision up to which a node has checked all of ``_lost``."""
        self._responds: dict[InstanceId, bool] = {}
        """The results of the connection tests. An instance that was in use starts with True."""
        self._used_s: dict[InstanceId, float] = {}
        """The time at which each listed instance was last usable."""
        self._skipped_until: dict[InstanceId, float] = {}
        self.usable: dict[InstanceId, Record] = {}
        """The expired instances that respond."""
        self._unresponsive: set[InstanceId] = set()
        self._until_s = 0.0
        self._task: asyncio.Task[None] | None = None
        self._has_news = asyncio.Event()
        self._is_logged = self._must_request = False
        self.is_checking = False
        """Whether some usable instances have not been checked since they were removed."""
        self.is_loading = False
        """Whether instances that expired before they were needed may still become usable."""

    def note(self, changes: Iterable[Change]) -> None:
        """Process changes of the view, before the subscribers are refreshed."""
        for change in changes:
            record, instance_id = change.record, change.record.instance.id
            was_expired = instance_id in self._removed or instance_id in self._listed
            for records in (self._removed, self._listed, self._lost, self.usable):
                records.pop(instance_id, None)
            why = record.why
            may_have_expired = change.kind == "down" and why.startswith(_MAY_HAVE_EXPIRED)
            is_critical = (change.kind, record.health) == ("changed", "critical")
            if is_critical and (was_expired or why.startswith(WHY_MACHINE_DEAD)):
                # The instances of an agent whose session has expired stay registered.
                record, may_have_expired = replace(record, health="passing"), True
            if may_have_expired and not record.site and is_resolvable(record):
                self._removed[instance_id] = _marked(record)
                if instance_id not in self._unresponsive:
                    self.usable[instance_id] = self._removed[instance_id]
                self._responds.setdefault(instance_id, True)
                self.is_checking = True
                self._request_soon()
            elif change.kind != "changed" or not record.suspect:
                self._responds.pop(instance_id, None)
                self._skipped_until.pop(instance_id, None)
                self._unresponsive.discard(instance_id)

    def note_lost(self, instance_ids: Iterable[InstanceId]) -> None:
        """Record that instances are missing only because the registry has lost its data."""
        known = self._listed | self._removed
        lost = self._lost | {key: known[key] for key in instance_ids if key in known}
        self._lost, self._lost_since = dict(islice(lost.items(), wire.EXPIRED_MAX)), 0
        self._listed |= self._lost

    def recall(self, expired: Iterable[Record]) -> None:
        """Start with the expired instances that were in use when the view was cached."""
        self._listed = {record.instance.id: record for record in expired}
        self.usable, self._responds = dict(self._listed), dict.fromkeys(self._listed, True)
        self._listed_at = self._view.cluster, 0

    def records_for(
        self, subscriber: object, query: Query, records: Sequence[Record], rule: RoutingRule | None
    ) -> Sequence[Record]:
        """Return the records for a subscriber's pool, given the registered ones that it matches."""
        before, source = self._needs.pop(subscriber, None), self._view.source
        if source is None or not (lacking := _lacking(records, rule, query)):
            return records
        offers = Offers(rule, filter(is_pickable, records))
        suspects = [r for r in records if rule and r.suspect and offers.serves(r)]
        need = self._needs[subscriber] = _Need(query, source, lacking, offers, suspects)
        if before is None or before.source != source or not lacking <= before.lacking:
            self.is_loading = True
            self._request_soon()
        if self._task is None and self._has_work():
            self._task = asyncio.get_running_loop().create_task(self._run())
        registered = {each.instance.id for each in records if each.health != "critical"}
        expired = need.wanted(each for key, each in self.usable.items() if key not in registered)
        replaced = {each.instance.id for each in expired}
        tested = [
            replace(each, health="critical", suspect=False, why=_WHY_UNRESPONSIVE)
            if each.suspect and each.instance.id in self._unresponsive
            else each
            for each in records
            if each.instance.id not in replaced
        ]
        return tested + expired if expired or any(map(is_resolvable, tested)) else records

    def forget(self, subscriber: object) -> None:
        """Stop checking instances for a subscriber."""
        self._needs.pop(subscriber, None)

    def stop_if_unneeded(self) -> None:
        """Stop checking if no subscriber lacks healthy instances."""
        if not self._needs:
            self.stop()

    def stop(self) -> None:
        """Stop checking, and forget all instances."""
        if self._task is not None:
            self._task.cancel()
        self._task = None
        self.is_checking = self.is_loading = self._is_logged = self._must_request = False
        self._removed, self._listed, self.usable, self._skipped_until = {}, {}, {}, {}
        self._responds, self._unresponsive, self._lost, self._used_s = {}, set(), {}, {}

    def skip(self, instance_id: InstanceId) -> None:
        """Stop using an instance for a while, because its calls get no response."""
        if instance_id in self.usable or instance_id in self._suspects():
            self._skipped_until[instance_id] = asyncio.get_running_loop().time() + SKIP_S
            self._publish()

    def _request_soon(self) -> None:
        self._must_request = True
        self._until_s = asyncio.get_running_loop().time() + wire.EXPIRED_MS / 1000
        self._has_news.set()

    def _has_work(self) -> bool:
        has_suspects = any(need.suspects for need in self._needs.values())
        return self._must_request or bool(self._listed) or has_suspects

    def _suspects(self) -> dict[InstanceId, Record]:
        return {each.instance.id: each for need in self._needs.values() for each in need.suspects}

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        probing: asyncio.Task[None] | None = None
        probe_at_s, names = 0.0, HostNames(forgets_deleted=True)
        async with asyncio.TaskGroup() as tasks:
            while self._has_work():
                self._has_news.clear()
                if loop.time() >= self._until_s:
                    self._must_request = False
                self._forget_unused(loop.time())
                if self._must_request or self._listed:
                    await self._request()
                self._publish()
                is_awaited = self.is_checking or self.is_loading
                if loop.time() >= probe_at_s and (probing is None or probing.done()):
                    probed = [
                        *self._sample_of_suspects(),
                        *(() if is_awaited else self._listed.values()),
                    ]
                    probing = tasks.create_task(self._probe(names, probed))
                    probe_at_s = loop.time() + PROBE_S
                if is_awaited:
                    await self._probe(names, self._listed.values())
                    if not self._has_news.is_set():
                        self.is_checking = self.is_loading = False
                        self._on_change()
                if self._has_work():
                    with suppress(TimeoutError):
                        async with asyncio.timeout(POLL_S):
                            await self._has_news.wait()
            if probing is not None:
                probing.cancel()
        self._task, self._is_logged = None, False
        if self._has_work():  # The need arose while the tasks were ending.
            self._on_change()

    def _forget_unused(self, now_s: float) -> None:
        """Stop testing the instances that have long been down, as their ports may be reused."""
        self._used_s = {
            key: now_s if key in self.usable else self._used_s.get(key, now_s)
            for key in self._listed | self._lost
        }
        for key, used_s in self._used_s.items():
            if now_s >= used_s + wire.EXPIRED_MS / 1000:
                self._listed.pop(key, None)
                self._lost.pop(key, None)

    async def _request(self) -> None:
        """Replace the list of expired instances, unless the node is unreachable or lags behind."""
        removed, connection, revision = list(self._removed), self._connection(), self._view.revision
        self._must_request = False
        if connection is not None:
            cluster = connection.welcome.cluster
            if self._listed_at[0] not in ("", cluster):
                self.forget_revision()
            lost = self._lost
            request = wire.Expired(
                self.service,
                list(islice(self.usable, wire.EXPIRED_MAX)),
                list(map(_stripped, lost.values())),
                self._lost_since,
            )
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    body = await connection.request(wire.EXPIRED, wire.encode(request))
            except TimeoutError:
                self._must_request = True
            except WaypostError as error:
                self._must_request |= error.retryable
                if not error.retryable:  # The node is too old, or the client has lost its grant.
                    self._listed, self._lost = {}, {}
            else:
                if lost is not self._lost:  # The response lacks the instances that were just lost.
                    self._must_request = True
                    return
                self._take(cluster, wire.decode_resolved(body), revision)
        for instance_id in removed:
            self._removed.pop(instance_id, None)

    def forget_revision(self) -> None:
        """Accept the next list at any revision, because the registry has lost writes."""
        self._listed_at = ("", 0)
        self.note_lost(self._listed)

    def _take(self, cluster: str, response: wire.Resolved, view_revision: int) -> None:
        if response.revision >= max(view_revision, self._listed_at[1]):
            self._listed_at, self._lost_since = (cluster, response.revision), response.revision
            listed = {record.instance.id: record for record in response.records}
            self._lost = {k: v for k, v in self._lost.items() if listed.get(k) == _stripped(v)}
            self._listed = {
                record.instance.id: record
                for need in self._needs.values()
                for record in need.wanted(map(_marked, (listed | self._lost).values()))
            }

    def _sample_of_suspects(self) -> Iterable[Record]:
        """Yield some suspect instances of each version, beginning with those that responded."""
        for records in _by_version(self._suspects().values()):
            records.sort(key=lambda each: (not self._responds.get(each.instance.id), random()))
            yield from records[:SUSPECTS_PROBED]

    async def _probe(self, names: HostNames, records: Iterable[Record]) -> None:
        async def test(instance: Instance) -> None:
            is_up = await _may_be_up(instance, names)
            if self._responds.get(instance.id) != is_up:
                self._responds[instance.id] = is_up
                self._publish()  # Don't wait for the instances that time out.

        await asyncio.gather(*(test(record.instance) for record in records))

    def _publish(self) -> None:
        now_s = asyncio.get_running_loop().time()
        expired, suspects = self._listed | self._removed, self._suspects()
        self._responds = {k: v for k, v in self._responds.items() if k in expired or k in suspects}
        self._skipped_until = {key: end for key, end in self._skipped_until.items() if end > now_s}
        unresponsive = set(self._skipped_until)
        unresponsive.update(key for key in expired if not self._responds.get(key))
        for records in _by_version(suspects.values()):
            ids = [record.instance.id for record in records]
            results = [self._responds[key] for key in ids if key in self._responds]
            untested = any(results) or len(results) < SUSPECTS_PROBED
            unresponsive.update(key for key in ids if not self._responds.get(key, untested))
        usable = {key: record for key, record in expired.items() if key not in unresponsive}
        if (usable, unresponsive) != (self.usable, self._unresponsive):
            self.usable, self._unresponsive = usable, unresponsive
            self._on_change()
        if usable and not self._is_logged and not self.is_checking:
            self._is_logged = True
            log.warning(
                "Service %s lacks healthy instances. Calling %d expired instances that still "
                "respond.",
                self.service,
                len(usable),
            )


def _lacking(records: Sequence[Record], rule: RoutingRule | None, query: Query) -> set[str]:
    """Return the versions with a share that have no healthy instance, or "" if none has one."""
    if rule is None or query.version:
        return set() if any(map(is_pickable, records)) else {""}
    healthy = {record.instance.version for record in records if is_pickable(record)}
    if not rule.shares:
        return set() if any(map(rule.accepts, healthy)) else {""}
    return {version for version, share in rule.shares.items() if share} - healthy


def _by_version(records: Iterable[Record]) -> Iterable[list[Record]]:
    groups: dict[str, list[Record]] = {}
    for record in records:
        groups.setdefault(record.instance.version, []).append(record)
    return groups.values()


def _marked(record: Record) -> Record:
    why = WHY_LAST_RESORT
    return replace(record, suspect=True, why=why)


def _stripped(record: Record) -> Record:
    """Return a record without its large fields, so that many records fit in a request."""
    return replace(record, instance=replace(record.instance, tags=(), meta={}))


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
