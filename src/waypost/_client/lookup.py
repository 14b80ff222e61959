"""Performs one call of ``Registry.resolve``, and chooses between the registry and the cache.

A lookup normally returns the response of the connected node. It returns the client's own data
instead in these cases:

- The service has static instances.
- The registry is unreachable or silent, and has not refused a new client.
- The node has no quorum, and its data is older than the client's.
- The registry was restored from a backup, and knows less than the client.

The client's own data is the view of the service if the client watches it, and otherwise the entry
in its cache. Both count as cached.
"""

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec

from waypost._base.protocol.missing_sites import MissingSites
from waypost._base.protocol.native import wire
from waypost._base.protocol.routing.queries import select
from waypost._base.protocol.routing.unconfirmed import is_awaited
from waypost._client.consumer.cached_service import (
    STALE_MS,
    CachedService,
    is_older,
    outranks_backup,
    site_ages_ms,
)
from waypost._client.core import ClientCore
from waypost._client.link.channel import GiveUp
from waypost._client.link.connection import NodeConnection
from waypost.errors import TimedOut, Unavailable
from waypost.model import Instance, Query, Record, Revision, ServiceName, Source

NO_STALE_LIMIT: Final = -1  # The `max_stale_ms` that accepts data of any age.


class ResolveResult(msgspec.Struct, frozen=True, gc=False):
    """The result of ``Registry.resolve``.

    Attributes:
        records: The matching instances, with their health.
        revision: The registry revision that the data reflects, or 0 if it is unknown.
        age: The maximum staleness of the data, in seconds.
        source: "leader" or "follower" if a node responded, and "cache" or "disk" if the registry
            was unreachable.
    """

    records: tuple[Record, ...]
    revision: Revision
    age: float
    source: Source

    @property
    def instances(self) -> tuple[Instance, ...]:
        """The matching instances, without their health."""
        return tuple(record.instance for record in self.records)


class Lookup:
    """One lookup of a service.

    The service's full name and the cached data are read again at each use. The first connection can
    change the default namespace, and the cache can change during any wait.
    """

    __slots__ = ("_consistency", "_core", "_max_stale_ms", "_name", "_query", "_wants_fresh")

    def __init__(
        self,
        core: ClientCore,
        name: ServiceName,
        query: Query,
        consistency: wire.Consistency,
        max_stale_ms: int,
    ) -> None:
        """Prepare a lookup with validated arguments. ``name`` may lack its namespace."""
        self._core = core
        self._name = name
        self._query = query
        self._consistency: wire.Consistency = consistency
        self._max_stale_ms = max_stale_ms

        # Whether the caller has ruled out a cached result in place of the node's response.
        self._wants_fresh = consistency != "default" or max_stale_ms >= 0

    async def run(self) -> ResolveResult:
        """Look up the service. This must run on the client loop."""
        self._core.pauses.note_lookup()
        result = await self._find()
        if result.source == "disk":
            self._core.views.context.warn_of_disk_cache(self._full_name(), result.age)
        elif result.source != "cache":
            self._core.views.context.note_registry_result(self._full_name())
        return result

    async def _find(self) -> ResolveResult:
        core = self._core
        if core.cache.has_static and not core.namespace.is_final:
            # Static instances are stored under full names. Connect first, because the connection
            # can change the default namespace, and so decides whether this service has any.
            with suppress(Unavailable, TimeoutError):
                async with asyncio.timeout(core.timeout_s):
                    await core.channel.connected(give_up="always")

        if core.cache.is_static(self._full_name()) and self._consistency == "default":
            return self._static_result()

        try:
            body = await self._ask()
        except Unavailable as error:
            fallback = self._result_despite(error)
            if fallback is not None:
                return fallback
            if core.channel.is_turned_away:  # A silent node may have kept the lookup waiting.
                raise core.channel.unavailable() from None
            raise

        service = self._full_name()
        result = self._result_of_response(service, wire.decode_resolved(body))
        await core.cache.flush_once(service)
        return result

    def _full_name(self) -> ServiceName:
        return self._core.namespace.full_name(self._name)

    def _static_result(self) -> ResolveResult:
        self._core.requests.check_open()
        # Static instances are configured by address. A filter by tag or zone would match none.
        result = self._cached_result(self._full_name(), Query(self._query.health))
        assert result is not None
        return msgspec.structs.replace(result, age=0.0)

    # Asking the registry

    async def _ask(self) -> bytes:
        """Return the node's response, or raise ``Unavailable`` as soon as the cache is better."""
        core = self._core
        try:
            async with core.channel.unless_silent(self._has_cached_instances):
                return await core.requests.send(wire.RESOLVE, self._request, connect=self._connect)
        except TimeoutError:
            raise TimedOut("The registry does not respond. Try again.") from None

    async def _connect(self) -> NodeConnection:
        """Wait for a connection. With a cached result, try each address only once."""
        give_up: GiveUp = "if_never_connected" if self._fallback() is None else "always"
        return await self._core.channel.connected(give_up=give_up)

    def _request(self) -> wire.Resolve:
        """Build the request for the next attempt."""
        service = self._full_name()
        ages_ms = site_ages_ms(self._cached_entry(service)) if self._core.site_names else None
        return wire.Resolve(
            service,
            self._query,
            self._consistency,
            max_stale_ms=self._max_stale_ms,
            min_revision=self._core.channel.seen,
            site_ages_ms=ages_ms,
        )

    # After an error

    def _result_despite(self, error: Unavailable) -> ResolveResult | None:
        """Return the cached result to use instead of raising an error, if there is one."""
        fallback = self._fallback()
        if fallback is None or not isinstance(error, MissingSites):
            return fallback

        # ``MissingSites`` means that the node knows no usable instance, but lacks the data of some
        # remote sites. A node without a quorum may be wrong about that.
        node = self._core.views.context.node
        if node is not None and node.is_stale:
            return fallback

        # Otherwise, the cached records of usable instances are outdated, except those of the
        # missing sites. The error says nothing against the records of unusable instances.
        records = tuple(error.still_valid(fallback.records))
        return msgspec.structs.replace(fallback, records=records) if records else None

    # After a response

    def _result_of_response(self, service: ServiceName, resolved: wire.Resolved) -> ResolveResult:
        """Cache and return a node's response, or return the cached result if that is better."""
        core = self._core
        cluster = core.channel.cluster
        revision = resolved.revision
        live_view = core.views.find(service)
        as_of_ms = time.time_ns() // 1_000_000 - resolved.age_ms

        if not self._wants_fresh:
            cached = self._better_cached_result(service, resolved, as_of_ms)
            if cached is not None:
                return cached

        core.channel.saw(revision)
        if self._query.is_plain and live_view is None:
            entry = core.cache.new_entry(service, cluster, as_of_ms, resolved.records, revision)
            core.cache.remember(entry)

        age_s = resolved.age_ms / 1000
        return ResolveResult(tuple(resolved.records), revision, age_s, resolved.source)

    def _better_cached_result(
        self, service: ServiceName, resolved: wire.Resolved, as_of_ms: int
    ) -> ResolveResult | None:
        """Return the cached result if the client knows more than the node that has responded."""
        lacks_quorum = resolved.age_ms > STALE_MS
        if lacks_quorum and self._is_behind_cache(service, resolved.revision, as_of_ms):
            cached = self._cached_result(service, self._query)
            if cached is not None:
                return cached

        if resolved.records and _are_all_from_backup(resolved.records):
            return self._result_from_before_restore(service, resolved.records)
        return None

    def _is_behind_cache(self, service: ServiceName, revision: Revision, as_of_ms: int) -> bool:
        """Return True if the node's data with this revision and time is older than the cache."""
        entry = self._cached_entry(service)
        cluster = self._core.channel.cluster
        return entry is not None and is_older(cluster, revision, max(0, as_of_ms), entry)

    def _result_from_before_restore(
        self, service: ServiceName, restored: list[Record]
    ) -> ResolveResult | None:
        """Return the cached result if it is more trustworthy than the records from a backup."""
        is_watched = self._core.views.find(service) is not None
        cluster = self._core.channel.cluster
        if not is_watched and not outranks_backup(self._cached_entry(service), cluster, restored):
            return None

        cached = self._cached_result(service, self._query)
        if cached is None or _are_all_from_backup(cached.records):
            return None
        return cached

    # Reading the cached data

    def _has_cached_instances(self) -> bool:
        fallback = self._fallback()
        return fallback is not None and bool(fallback.records)

    def _fallback(self) -> ResolveResult | None:
        """Return the cached result, or None if there is none or the caller has ruled it out."""
        if self._wants_fresh:
            return None
        return self._cached_result(self._full_name(), self._query)

    def _cached_entry(self, service: ServiceName) -> CachedService | None:
        """Return the complete cached state of a service, or None if nothing is cached."""
        live_view = self._core.views.find(service)
        if live_view is not None:
            return live_view.cached()
        recalled = self._core.views.context.recall(service)
        return None if recalled is None else recalled.entry

    def _cached_result(self, service: ServiceName, query: Query) -> ResolveResult | None:
        """Return the cached instances that match a query, or None if nothing is cached."""
        live_view = self._core.views.find(service)
        if live_view is not None:
            view = live_view.view
            source: Source = "disk" if view.source == "disk" else "cache"
            records = select(view.records.values(), query, live_view.rule)
            return ResolveResult(tuple(records), view.revision, live_view.age_s, source)

        recalled = self._core.views.context.recall(service)
        if recalled is None:
            return None

        entry = recalled.entry
        age = max(0.0, time.time() - entry.as_of_ms / 1000)
        # Getting the routing rule may require reading the disk. A rule only chooses among versions,
        # so it is not needed if all instances have the same version.
        has_versions = len({record.instance.version for record in entry.records}) > 1
        rule = None
        if has_versions:
            rule, _ = self._core.cache.routing_of(entry)
        records = select(entry.records, query, rule)
        return ResolveResult(tuple(records), revision=0, age=age, source=recalled.source)


def _are_all_from_backup(records: Iterable[Record]) -> bool:
    """Return True if every record is a callable one from a backup, whose provider is not back."""
    return all(map(is_awaited, records))
