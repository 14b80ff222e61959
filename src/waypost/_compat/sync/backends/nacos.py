"""Sync instances to and from one Nacos namespace.

The backend polls the server, and converts names with the same code as Waypost's Nacos API.

Synced instances are registered as ephemeral, because a Nacos service cannot mix ephemeral and
persistent instances. The backend renews them by registering them again, because a heartbeat would
also mark unhealthy instances as healthy.

``sync.nacos_api`` sends the requests.
"""

import asyncio
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.net.host_port import join_host_port
from waypost._compat.nacos.instances import Host, health_of, host_of, instance_of, is_dubbo
from waypost._compat.nacos.names import DEFAULT_GROUP, PUBLIC, NacosName, name_of, read_name
from waypost._compat.sync.backend import for_each
from waypost._compat.sync.entries import (
    ID_KEY,
    MARK,
    BackendEntry,
    SyncStep,
    address_of,
    flat_meta,
    read_tags,
)
from waypost._compat.sync.http_backend import HttpBackend, paced
from waypost._compat.sync.location import Location
from waypost._compat.sync.nacos_api import NO_SUCH_API, NacosApi, Registration
from waypost.errors import Invalid, Rejected, Unauthenticated, repr_without
from waypost.model import NACOS_NAME_KEY, Instance, Record, ServiceName, dotted_name

# How often synced instances are registered again to keep them from expiring. Nacos removes a
# client's instances after three minutes of inactivity, regardless of the configured timeouts.
RENEW_S: Final = 30.0

# Nacos's default limit for the total length of an instance's metadata keys and values.
META_CHARS_MAX: Final = 1_024

# Metadata that sets a copy's heartbeat timeouts to one day, as the sync sends no heartbeats.
_TIMEOUTS: Final = dict.fromkeys(
    ("preserved.heart.beat.timeout", "preserved.ip.delete.timeout"), "86400000"
)


class NameClaims:
    """The Nacos name that owns each Waypost service name.

    Nacos names are case-sensitive, but Waypost names are not, so ``orders`` and ``Orders`` compete
    for the Waypost name ``orders``. As in ``_compat.nacos``, only the claimant gets it. The other
    gets its hashed name, and so does a Nacos name that has no plain form.
    """

    def __init__(self) -> None:
        self._claimants: dict[ServiceName, NacosName] = {}

    def assign(self, names: Iterable[NacosName], *, keep: dict[ServiceName, NacosName]) -> None:
        """Choose the claimants anew among ``names``, except that the claimants in ``keep`` stay."""
        claimants = dict(keep)
        # The sorting makes the choice deterministic, and prefers lowercase letters.
        for name in sorted(names, key=lambda name: name.name, reverse=True):
            claimants.setdefault(name.plain, name)
        self._claimants = claimants

    def claimant_of(self, service: ServiceName) -> NacosName | None:
        return self._claimants.get(service)

    def service_of(self, name: NacosName) -> ServiceName:
        """Return the Waypost name for a Nacos name, which is the plain one if that is available."""
        claimant = self.claimant_of(name.plain)
        is_taken = claimant is not None and claimant != name
        return name.plain if name.plain and not is_taken else name.hashed


class _Login(msgspec.Struct, frozen=True, rename="camel"):
    access_token: str
    token_ttl: float

    __repr__ = repr_without("access_token")


class _Poll(msgspec.Struct):
    """The results that one poll of all services collects."""

    entries: list[BackendEntry] = []
    persistent: set[NacosName] = set()  # The services in which a persistent original was found.


class NacosBackend(HttpBackend):
    """Polls a Nacos namespace, and registers, renews and deregisters the copies in it."""

    root = "/nacos"
    lag_s = 10.0

    def __init__(self, location: Location) -> None:
        super().__init__(location)
        location.login()
        self._namespace = location.options.get("namespace") or PUBLIC
        self._groups = location.options.get("groups", DEFAULT_GROUP).split(",")
        self._api = NacosApi(self.request, self._namespace)
        self._claims = NameClaims()
        # The services with persistent instances, to which Nacos cannot add ephemeral copies.
        self._persistent: set[NacosName] = set()
        # Keeps renewals from running at the same time as the writes of the sync.
        self._writing = asyncio.Lock()
        # The time of each recent write, by service and entry key. See `_renew`.
        self._written_s: dict[tuple[str, str], float] = {}

    async def watch(self) -> None:
        self._log_in_at_s = 0.0  # When the next login is due. A new connection logs in at once.
        await self._log_in()
        await self._api.detect_version()

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.keep_renewing(self._renew, RENEW_S))
            while True:
                await self._log_in()
                await paced(self._read)

    async def _log_in(self) -> None:
        """Log in if there are credentials, and again after half of the access token's lifetime."""
        if time.monotonic() < self._log_in_at_s or not self.location.token():
            return

        user, password = self.location.login()
        form = {"username": user, "password": password}
        for path in ("/v1/auth/users/login", "/v3/auth/user/login"):
            response = await self.request("POST", path, data=form, accept=(403, 500, *NO_SUCH_API))
            if response.is_success:
                login = msgspec.json.decode(response.content, type=_Login)
                self.headers["Authorization"] = f"Bearer {login.access_token}"
                self._log_in_at_s = time.monotonic() + login.token_ttl / 2
                return
        raise Unauthenticated("The Nacos login failed. Check the USER:PASSWORD in the token file.")

    async def _read(self) -> None:
        previous_entries, previous_claimants = self._previous_poll()
        # Also query every service from the previous poll. If the service list changes between
        # pages, a service can be missing from the list, and its instances would wrongly be treated
        # as removed.
        names = set(previous_entries)
        await self._add_listed_names(names)
        self._claims.assign(names, keep=previous_claimants)

        poll = _Poll()
        await for_each(names, partial(self._read_service, poll, previous_entries))
        self._persistent = poll.persistent
        self.show_all(sorted(poll.entries, key=_precedence))

        self._forget_old_writes()

    async def _read_service(
        self, poll: _Poll, previous_entries: dict[NacosName, list[BackendEntry]], name: NacosName
    ) -> None:
        """Add a service's instances to ``poll``. If they are unreadable, add the previous ones."""
        try:
            hosts = await self._api.hosts(name)
        except (Rejected, msgspec.ValidationError) as error:
            self.unreadable[name.grouped] = str(error)
            poll.entries += previous_entries.get(name, ())
            return

        self.unreadable.pop(name.grouped, None)
        service = self._claims.service_of(name)
        for host in hosts:
            if not host.ephemeral and not _is_copy(host):
                poll.persistent.add(name)
            with self.reading(f"{join_host_port(host.ip, host.port)} of {name.grouped}"):
                poll.entries.append(_entry_of(name, host, service))

    def _previous_poll(self) -> tuple[dict[NacosName, list[BackendEntry]], dict[str, NacosName]]:
        """Return the known entries of each Nacos name, and the Nacos name of each service."""
        known: dict[NacosName, list[BackendEntry]] = {}
        claimants: dict[str, NacosName] = {}
        for service, entries in self.services.items():
            for entry in entries.values():
                if name := name_of(entry.instance):
                    known.setdefault(name, []).append(entry)
                    claimants[service] = name
        return known, claimants

    async def _add_listed_names(self, names: set[NacosName]) -> None:
        """Fetch the service names of every group that the sync covers."""
        for group in self._groups:
            for name in await self._api.service_names(group):
                with self.reading(name):
                    names.add(read_name(self._namespace, group, name))

    def _translate(self, copy: BackendEntry) -> tuple[NacosName, Host]:
        """Return the Nacos name and host of a copy. Raise ``Invalid`` if the sync excludes it."""
        name = self._nacos_name_of(copy.instance)
        if name is None or name.namespace != self._namespace or name.group not in self._groups:
            raise Invalid("The service is outside the namespace and groups that this sync covers.")
        return name, _host_of_copy(name, copy)

    def _nacos_name_of(self, instance: Instance) -> NacosName | None:
        """Return the Nacos name for an instance, or None if Nacos cannot represent its service."""
        if NACOS_NAME_KEY in instance.meta:
            return name_of(instance)  # The metadata states the name.

        # Join the service that already exists in Nacos, whatever its capitalization.
        new_name = self._new_name_for(instance)
        return self._claims.claimant_of(instance.service) or new_name

    def _new_name_for(self, instance: Instance) -> NacosName | None:
        """Derive a Nacos name from the Waypost service name, as the provider has capitalized it."""
        if self._namespace != PUBLIC:
            return name_of(instance)
        # Nacos's public namespace receives all services. For example, the Waypost service
        # ``team-a/orders`` becomes ``orders.service.team-a.ns``.
        return read_name(PUBLIC, DEFAULT_GROUP, dotted_name(instance.shown_service))

    def expected_refusal(self, copy: BackendEntry, /) -> str:
        name, host = self._translate(copy)
        length = _meta_length(host.metadata or {})
        if length > META_CHARS_MAX:
            return (
                f"The copy has {length:,} characters of metadata, but Nacos accepts "
                f"{META_CHARS_MAX:,} by default. Shorten the metadata or raise the limit in Nacos."
            )
        if name in self._persistent:
            return (
                "Nacos rejects copies for a service that has persistent instances. Register those "
                "instances as ephemeral."
            )
        return ""

    async def dubbo_mapping(self, namespace: str, /) -> dict[str, str]:
        del namespace  # The consumers of this registry use the namespace in its URL.
        return await self._api.dubbo_mapping()

    def stored(self, copy: BackendEntry) -> BackendEntry | None:
        """Return the entry that a poll would find after a write, or None to omit the copy."""
        # Do not write draining instances, because Nacos has no suitable state for them. Nacos hides
        # disabled instances from the sync, and may still return unhealthy instances to consumers.
        # Do not write unhealthy Dubbo instances either, because Dubbo clients ignore the health
        # flag.
        if copy.health == "draining" or (is_dubbo(copy.instance.meta) and not copy.is_pickable):
            return None
        name, host = self._translate(copy)
        return _entry_of(name, host, self._claims.service_of(name))

    async def write(self, steps: Sequence[SyncStep]) -> list[str]:
        async with self._writing:
            for step in steps:
                self._written_s[step.entry.instance.service, step.entry.key] = time.monotonic()
            return await super().write(steps)

    async def _renew(self, entry: BackendEntry) -> None:
        # Skip instances that were written recently. ``entry`` may predate that write, so
        # registering ``entry`` again would revert the write.
        async with self._writing:
            if (entry.instance.service, entry.key) not in self._written_s:
                await self.put(entry)

    def _forget_old_writes(self) -> None:
        """Let ``_renew`` resume for the instances that were written over ``RENEW_S`` ago."""
        recent_s = time.monotonic() - RENEW_S
        self._written_s = {key: at_s for key, at_s in self._written_s.items() if at_s > recent_s}

    async def put(self, copy: BackendEntry) -> None:
        name, host = self._translate(copy)
        present = await self._api.hosts_at(name, host)
        has_original = any(not _is_copy(other) for other in present)
        if has_original:
            return  # A provider has registered this address since the last poll.

        if await self._has_hidden_original(name, host, present):
            raise Rejected(
                f"Nacos has a disabled instance at {address_of(copy.instance)}. Deregister it, so "
                "that the copy can use the address."
            )

        # Remove the copies of this address in other clusters, which the write would not replace.
        for other in present:
            if other.cluster_name != host.cluster_name:
                await self._api.deregister(name, other)

        await self._api.register(name, host)

    async def delete(self, entry: BackendEntry) -> None:
        name, host = self._translate(entry)
        present = await self._api.hosts_at(name, host)
        # The copy must be removed even if an original in another cluster shares its address.
        has_copy = any(_is_copy(other) for other in present)
        if present and not has_copy:
            return  # A provider has taken over this address since the last poll.
        if not await self._has_hidden_original(name, host, present):
            await self._api.deregister(name, host)

    async def _has_hidden_original(self, name: NacosName, host: Host, listed: list[Host]) -> bool:
        """Return True if a provider has a disabled instance in the place of ``host``.

        Nacos identifies an instance by its address and cluster. ``listed`` has the instances at
        that address, but Nacos omits disabled instances from lists, so they need another request.
        """
        if any(other.cluster_name == host.cluster_name for other in listed):
            return False
        registration = await self._api.registration_of(name, host)
        return registration is not None and not _is_copy(registration)


def _host_of_copy(name: NacosName, copy: BackendEntry) -> Host:
    """Convert a copy to a Nacos instance, and adjust the values that Nacos would reject."""
    instance = copy.instance
    weight = instance.weight
    if weight:
        weight = min(max(weight, 0.01), 10_000.0)  # The range that Nacos accepts.
    instance = replace(
        instance,
        meta=flat_meta(replace(instance, weight=None)) | _TIMEOUTS | {ID_KEY: instance.id},
        # The zone becomes the cluster name, whose characters and length Nacos restricts.
        zone=re.sub(r"[^0-9A-Za-z-]", "-", instance.zone)[:64],
        weight=weight,
    )

    record = Record(
        instance, copy.health, since_ms=0, why="", suspect=False, session="", revision=0
    )
    host = host_of(name, record)
    # Nacos identifies an instance by its address, so omit the id if there is no room for it.
    if host.metadata and _meta_length(host.metadata) > META_CHARS_MAX:
        del host.metadata[ID_KEY]
    return host


def _meta_length(metadata: Mapping[str, str | None]) -> int:
    """Return the total length of the keys and values in UTF-16 code units, as Java counts it."""
    text = "".join(key + (value or "") for key, value in metadata.items())
    return len(text.encode("utf-16-le")) // 2


def _is_copy(host: Host | Registration) -> bool:
    return MARK in (host.metadata or {})


def _precedence(entry: BackendEntry) -> tuple[bool, bool, str]:
    """Return a sort key that puts the preferred entry last among those with the same address.

    ``show_all`` keeps only that last entry. Originals are preferred, and then callable instances.
    """
    is_original = not entry.source
    return is_original, entry.is_pickable, entry.instance.id


def _entry_of(name: NacosName, host: Host, service: ServiceName) -> BackendEntry:
    # Ignore Nacos's own instance id. The sync cannot set it through the HTTP API, so it would
    # always differ from the expected value.
    host = replace(host, instance_id=None)
    instance = instance_of(name, host, service)

    meta = dict(instance.meta)
    if MARK in meta:
        # This is a copy, so take out the Waypost id and the timeouts that ``_host_of_copy`` added.
        instance = replace(instance, id=meta.pop(ID_KEY, instance.id))
        meta = {key: value for key, value in meta.items() if key not in _TIMEOUTS}

    instance = replace(instance, meta=meta, tags=read_tags(meta))
    health, _, _ = health_of(host)
    return BackendEntry(address_of(instance), instance, health)
