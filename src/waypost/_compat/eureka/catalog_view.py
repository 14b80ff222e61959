"""Build and cache the responses to Eureka's read requests.

Every 30 seconds, each client fetches either the full registry or a *delta*, which lists the changes
of the last three minutes. Responses are therefore assembled from one cached ``ApplicationView`` per
service, and long computations yield to the event loop.

Both responses contain a *hash code*, which counts the instances in each status across all
applications. After applying a delta, a client computes its own hash code and fetches the full
registry if the two differ. If the history is too short for a delta, the delta lists every instance
as added, and the hash code makes the client detect any deletions.
"""

from collections import Counter
from collections.abc import AsyncIterator, Iterable
from typing import Final, Literal

from waypost._compat.eureka.application_view import WINDOW_MS, ApplicationView, Renderer
from waypost._compat.eureka.bodies import Status
from waypost._compat.eureka.delta import DeltaEntry, all_as_added, recent_changes
from waypost._compat.eureka.encoding import (
    Form,
    compress,
    encode_application,
    encode_applications,
    with_action,
)
from waypost._compat.eureka.names import app_of
from waypost._compat.eureka.vip_addresses import addresses_of, full_address
from waypost._protocol.native.commands import Deregister
from waypost._protocol.routing.offers import Offers
from waypost._server.catalog.rows import unpack
from waypost._server.registry.auth.principals import is_allowed
from waypost._server.registry.namespaces import full_name, is_listed, short_name
from waypost._server.registry.reads.shared import SharedResponses, Version
from waypost._server.registry.views.instance_index import InstanceIndex
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively
from waypost.model import InstanceId, Record, ServiceName, written_name

Listing = Literal["all", "delta"]
WITHOUT_NAMESPACE: Final = "/"
"""The value that selects only the services that are in no namespace."""


class NodeCaches:
    """The indexes, rendered applications and responses that all catalog views of a node share."""

    def __init__(self, unfiltered: ReadView) -> None:
        remote_sites = unfiltered.site_names[1:]  # The first name is that of the local site.
        sites = [unfiltered, *map(unfiltered.at_site, remote_sites)]
        self.by_id = [InstanceIndex(site, _id_of) for site in sites]
        self.by_address = [InstanceIndex(site, addresses_of) for site in sites]
        self.responses = SharedResponses()
        self._unfiltered = unfiltered
        self._rendered: dict[tuple[frozenset[str], bool], dict[ServiceName, ApplicationView]] = {}

    def applications(
        self, regions: frozenset[str], *, omits_namespace: bool
    ) -> dict[ServiceName, ApplicationView]:
        """Return the cached applications for some sites, named with or without their namespace."""
        key = (regions, omits_namespace)
        applications = self._rendered.get(key)
        if applications is None:
            applications = dict[ServiceName, ApplicationView]()
            self._rendered[key] = applications
            self._unfiltered.across_sites(regions).on_removal(applications, applications.pop)
        return applications


class CatalogView:
    """The catalog as one group of Eureka clients sees it. ``ViewSelector`` creates these objects.

    Args:
        reads: The services that the clients may see, at the local site and in ``regions``.
        caches: The node's caches.
        regions: The other sites that the clients have asked for, which Eureka calls regions.
        namespace: The namespace whose services are listed. The value "" lists all services, and
            ``WITHOUT_NAMESPACE`` lists those that have no namespace.
    """

    def __init__(
        self, reads: ReadView, caches: NodeCaches, regions: frozenset[str], namespace: str
    ) -> None:
        self._reads = reads
        self._caches = caches
        self._regions = regions
        self._renderer = Renderer(reads, namespace)
        self._listed_namespace = namespace
        self._default_namespace = namespace.removeprefix(WITHOUT_NAMESPACE)
        """The namespace that the clients omit from names, if any."""
        self._cache_key = object()
        """The part of a cached response's key that identifies this view."""

    async def encoded(self, listing: Listing, form: Form, *, gzip: bool) -> list[bytes]:
        """Return the encoded response with either the full registry or the recent changes.

        Requests at the same catalog revision share one response.
        """
        self._reads.require_providers()

        async def build() -> tuple[list[bytes], int]:
            body = await (self._all(form) if listing == "all" else self._delta(form))
            body = await compress(body) if gzip else body
            return body, sum(map(len, body))

        def version() -> Version:
            return Version(self._reads.catalog.revision)

        key = self._cache_key, listing, form, gzip
        return await self._caches.responses.get(key, version, build, lane=key)

    async def _all(self, form: Form) -> list[bytes]:
        revision = self._reads.catalog.revision
        counts = Counter[Status]()
        parts = list[list[bytes]]()
        async for _, rendered in self._listed_applications():
            counts.update(rendered.counts)
            parts.append(await rendered.application(form))
        return await encode_applications(revision, counts, parts, form)

    async def _delta(self, form: Form) -> list[bytes]:
        revision = self._reads.catalog.revision
        counts = Counter[Status]()
        applications: dict[ServiceName, ApplicationView] = {}
        async for service, rendered in self._listed_applications():
            applications[service] = rendered
            counts.update(rendered.counts)

        catalog = self._reads.catalog
        history = catalog.history.at_or_after(catalog.now_ms - WINDOW_MS)
        if history is None:  # The history does not cover the whole window.
            entries: Iterable[DeltaEntry] = all_as_added(applications)
        else:
            entries = await recent_changes(history, applications, catalog.now_ms)

        by_app: dict[str, list[bytes]] = {}
        async for entry in cooperatively(entries):
            if is_listed(entry.service, self._listed_namespace):
                encoded = self._encode_entry(entry, applications.get(entry.service), form)
                app = app_of(short_name(entry.service, self._default_namespace))
                by_app.setdefault(app, []).append(encoded)

        parts = [
            await encode_application(app, by_app.pop(app), form)
            async for app in cooperatively(list(by_app))
        ]
        return await encode_applications(revision, counts, parts, form)

    def _encode_entry(
        self, entry: DeltaEntry, rendered: ApplicationView | None, form: Form
    ) -> bytes:
        # The history may be newer than the rendered application. The latter decides whether the
        # instance exists, so that the delta agrees with the hash code.
        if rendered is not None and entry.instance_id in rendered.instances:
            action = "MODIFIED" if entry.action == "DELETED" else entry.action
            return with_action(rendered.instances[entry.instance_id].encoded(form), action, form)

        assert entry.last_row is not None, "An instance without a view must be in the history."
        last = self._renderer.render_alone(unpack(entry.last_row), is_resolvable=True)
        return with_action(last.encoded(form), "DELETED", form)

    async def application(self, service: ServiceName, form: Form) -> list[bytes] | None:
        """Encode one application, or return None if it has no instances."""
        self._reads.require_providers(service)
        rendered = await self._render(service)
        if rendered is None:
            self._reads.require_sites(service)
            return None

        encoded = await rendered.application(form)
        return encoded if form == "xml" else [b'{"application":', *encoded, b"}"]

    def instance(self, service: ServiceName, instance_id: InstanceId, form: Form) -> bytes | None:
        """Encode the instance with this Waypost id, or return None if it does not exist."""
        record = self._reads.catalog.find(service, instance_id)
        if record is None:
            return None

        # Only the status of a suspect instance depends on the other instances. Unlike in the lists,
        # a healthy instance is UP here even if a traffic split gives it no calls.
        catalog = self._reads.catalog
        others = catalog.records(service) if record.suspect else ()
        gets_calls = Offers(catalog.routing(service), others).serves(record)
        encoded = self._renderer.render_alone(record, is_resolvable=gets_calls).encoded(form)
        return encoded if form == "xml" else b'{"instance":%b}' % encoded

    async def instance_in_any_service(self, instance_id: InstanceId, form: Form) -> bytes | None:
        """Find an instance by its Waypost id in any service, and return it encoded.

        Several services can use the same id, so the services that the client may change come first.
        Return None if no visible service has such an instance.
        """
        services = await _services_with(self._caches.by_id, instance_id)

        def rank(service: ServiceName) -> int:
            return 0 if is_allowed(Deregister(service, instance_id)) else 1

        services.sort(key=rank)
        for service in filter(self._lists, services):
            if encoded := self.instance(service, instance_id, form):
                return encoded
        return None

    async def with_address(self, field: str, address: str, form: Form) -> list[bytes]:
        """Encode the instances that have ``address`` as a virtual IP (VIP) address.

        ``field`` is either ``vipAddress`` or ``secureVipAddress``. If no instance matches, encode
        an empty list, because an error response would cause clients to keep their outdated list.
        """
        self._reads.require_providers()
        revision = self._reads.catalog.revision
        counts = Counter[Status]()
        parts = list[list[bytes]]()

        names = await self._services_for_address(address)
        visible_names = sorted(filter(self._reads.catalog.shows, names))
        async for _, rendered in self._listed_applications(visible_names):
            instances = list[bytes]()
            app = ""
            async for instance in cooperatively(rendered.instances.values()):
                if address in instance.addresses(field):
                    counts[instance.shown_status] += 1
                    app = app or instance.app()
                    instances.append(instance.encoded(form))
            if instances:
                parts.append(await encode_application(app, instances, form))

        if not parts:
            # Fail instead of returning an empty list if a site with such instances is missing.
            self._reads.require_sites(*filter(self._reads.catalog.shows, sorted(names)))
        return await encode_applications(revision, counts, parts, form)

    async def _services_for_address(self, address: str) -> set[ServiceName]:
        """Return the services that may have instances with a VIP address, visible or not."""
        namespace = self._default_namespace
        stored_address = full_address(address, namespace)
        services = set(await _services_with(self._caches.by_address, stored_address))
        # Instances from other APIs are not in the index. Their address is their service's name,
        # possibly in the dotted form: "orders.service.team-a.ns" stands for "team-a/orders".
        services.add(full_name(written_name(address), namespace))
        services.add(full_name(address, namespace))
        return services

    async def _listed_applications(
        self, names: list[ServiceName] | None = None
    ) -> AsyncIterator[tuple[ServiceName, ApplicationView]]:
        """Yield the up-to-date application of each named service, or of every service."""
        if names is None:
            names = self._reads.catalog.service_names()
        async for service in cooperatively(names):
            if not is_listed(service, self._listed_namespace):
                continue
            if rendered := await self._render(service):
                yield service, rendered

    def _lists(self, service: ServiceName) -> bool:
        return is_listed(service, self._listed_namespace) and self._reads.catalog.shows(service)

    async def _render(self, service: ServiceName) -> ApplicationView | None:
        """Return a service as an up-to-date application, or None if it has no instances."""
        catalog = self._reads.catalog
        omits_namespace = self._renderer.omits_namespace(service)
        cached = self._caches.applications(self._regions, omits_namespace=omits_namespace)
        revision = catalog.service_revision(service)
        before = cached.get(service)
        if revision is None:
            return None
        if before is not None and before.revision >= revision:
            return before

        rendered = await self._renderer.render(service, revision, before)

        # Other tasks may have stored a newer application or removed the service meanwhile.
        latest = cached.get(service)
        is_gone = self._reads.catalog.service(service) is None
        if not is_gone and (latest is None or latest.revision < revision):
            cached[service] = rendered
        return rendered


async def _services_with(indexes: list[InstanceIndex[str]], key: str) -> list[ServiceName]:
    services: list[ServiceName] = []
    for index in indexes:
        services += [record.instance.service for record in await index.find(key)]
    return services


def _id_of(record: Record) -> list[InstanceId]:
    return [record.instance.id]
