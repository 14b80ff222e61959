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
    encode_instance,
    with_action,
)
from waypost._compat.eureka.names import app_of
from waypost._compat.eureka.vip_addresses import addresses_of, full_address
from waypost._protocol.native.commands import Deregister
from waypost._protocol.routing.offers import Offers
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.service_access import sees_one_namespace
from waypost._server.registry.auth.principals import PRINCIPAL, is_allowed
from waypost._server.registry.namespaces import full_name, is_listed, short_name
from waypost._server.registry.reads.shared import SharedResponses, Version
from waypost._server.registry.views.instance_index import InstanceIndex
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively
from waypost.model import InstanceId, Record, ServiceName, written_name

Listing = Literal["all", "delta"]
_VARIANTS_MAX: Final = 1_024
"""The number of cached variants of a view. Each namespace that ever existed would leave one."""


class _Cache:
    """The rendered applications and responses, which all views of one node share."""

    def __init__(self, unfiltered: ReadView) -> None:
        self.responses = SharedResponses()
        self._unfiltered = unfiltered
        self._views: dict[tuple[frozenset[str], bool], dict[ServiceName, ApplicationView]] = {}

    def application_views(
        self, regions: frozenset[str], *, omits_namespace: bool
    ) -> dict[ServiceName, ApplicationView]:
        """Return the cached views for some sites, with or without the namespace in their names."""
        key = (regions, omits_namespace)
        views = self._views.get(key)
        if views is None:
            views = {}
            self._views[key] = views
            self._unfiltered.across_sites(regions).on_removal(views, views.pop)
        return views


class CatalogView:
    """The catalog as one group of Eureka clients sees it.

    A node has one root view, which shows all local services. Other views are derived from it:

    - A filtered view shows only the services that one identity may see.
    - A *variant* of a view has a default namespace, or includes other sites, which Eureka calls
      regions.

    A derived view shares its parent's indexes and caches, so the memory does not grow with the
    number of identities.
    """

    def __init__(
        self,
        reads: ReadView,
        parent: "CatalogView | None" = None,
        regions: frozenset[str] = frozenset(),
        namespace: str = "",
    ) -> None:
        self._by_id: list[InstanceIndex[str]]
        self._by_address: list[InstanceIndex[str]]
        other_sites = reads.site_names[1:]
        sites = [reads, *map(reads.at_site, other_sites)]
        if parent:
            self._by_id = parent._by_id
            self._by_address = parent._by_address
        else:
            self._by_id = [InstanceIndex(site, _id_of) for site in sites]
            self._by_address = [InstanceIndex(site, addresses_of) for site in sites]

        self._parent = parent
        self._reads = reads.across_sites(regions)
        self._renderer = Renderer(self._reads, namespace)
        self._variants: dict[tuple[frozenset[str], str], CatalogView] = {(regions, namespace): self}
        self._cache: _Cache = parent._cache if parent else _Cache(reads)
        self._regions = regions
        self._listed_namespace = namespace
        """The namespace whose services are listed: "" for all, or "/" for those without one."""
        self._namespace = namespace.removeprefix("/")
        """The default namespace, which is omitted from the names in responses."""
        self._cache_key = object()
        """The part of a cached response's key that identifies this view."""

    def most_shared(self, regions: frozenset[str], namespace: str) -> "CatalogView":
        """Return the variant on which to call ``encoded``, so that many clients share responses.

        That is a variant of the unfiltered parent if the client may see everything in it. A
        client's grants for health checks do not matter, because Eureka responses contain no checks.
        """
        if self._parent is None:
            return self.variant(regions, namespace)

        sees_all_services = self._reads.catalog.shows("")
        if sees_all_services:
            return self._parent.variant(regions, namespace)

        if principal := PRINCIPAL.get():
            grants = principal.identity.grants
            if grants.namespace == namespace and sees_one_namespace(grants):
                return self._parent.variant(regions, namespace or "/")
        return self.variant(regions, namespace)

    def variant(self, regions: frozenset[str], namespace: str) -> "CatalogView":
        """Return the view for a default namespace, with all instances of the given sites."""
        view = self._variants.get((regions, namespace))
        if view is None:
            if len(self._variants) >= _VARIANTS_MAX:
                self._variants.clear()
            view = CatalogView(self._reads, self, regions, namespace)
            self._variants[regions, namespace] = view
        return view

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
        return await self._cache.responses.get(key, version, build, lane=key)

    async def _all(self, form: Form) -> list[bytes]:
        revision = self._reads.catalog.revision
        counts = Counter[Status]()
        parts = list[list[bytes]]()
        async for _, view in self._listed_views():
            counts.update(view.counts)
            parts.append(await view.application(form))
        return await encode_applications(revision, counts, parts, form)

    async def _delta(self, form: Form) -> list[bytes]:
        revision = self._reads.catalog.revision
        counts = Counter[Status]()
        views: dict[ServiceName, ApplicationView] = {}
        async for service, view in self._listed_views():
            views[service] = view
            counts.update(view.counts)

        catalog = self._reads.catalog
        history = catalog.history.at_or_after(catalog.now_ms - WINDOW_MS)
        if history is None:  # The history does not cover the whole window.
            entries: Iterable[DeltaEntry] = all_as_added(views)
        else:
            entries = await recent_changes(history, views, catalog.now_ms)

        by_app: dict[str, list[bytes]] = {}
        async for entry in cooperatively(entries):
            if is_listed(entry.service, self._listed_namespace):
                encoded = self._encode_entry(entry, views.get(entry.service), form)
                app = app_of(short_name(entry.service, self._namespace))
                by_app.setdefault(app, []).append(encoded)

        parts = [
            await encode_application(app, by_app.pop(app), form)
            async for app in cooperatively(list(by_app))
        ]
        return await encode_applications(revision, counts, parts, form)

    def _encode_entry(self, entry: DeltaEntry, view: ApplicationView | None, form: Form) -> bytes:
        # The history may be newer than the view. The view decides whether the instance exists, so
        # that the delta agrees with the hash code.
        if view is not None and entry.instance_id in view.infos:
            action = "MODIFIED" if entry.action == "DELETED" else entry.action
            return with_action(view.instance(entry.instance_id, form), action, form)

        assert entry.last_row is not None, "An instance without a view must be in the history."
        info = self._renderer.info_of(unpack(entry.last_row), is_resolvable=True)
        return with_action(encode_instance(info, form), "DELETED", form)

    async def application(self, service: ServiceName, form: Form) -> list[bytes] | None:
        """Encode one application, or return None if it has no instances."""
        self._reads.require_providers(service)
        view = await self._view_of(service)
        if view is None:
            self._reads.require_sites(service)
            return None

        encoded = await view.application(form)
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
        encoded = encode_instance(self._renderer.info_of(record, is_resolvable=gets_calls), form)
        return encoded if form == "xml" else b'{"instance":%b}' % encoded

    async def instance_in_any_service(self, instance_id: InstanceId, form: Form) -> bytes | None:
        """Find an instance by its Waypost id in any service, and return it encoded.

        Several services can use the same id, so the services that the client may change come first.
        Return None if no visible service has such an instance.
        """
        services = await _services_with(self._by_id, instance_id)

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

        names = set(await _services_with(self._by_address, full_address(address, self._namespace)))
        # Instances registered through other APIs use their service name as the VIP address.
        names |= {full_name(name, self._namespace) for name in (written_name(address), address)}

        visible_names = sorted(filter(self._reads.catalog.shows, names))
        async for _, view in self._listed_views(visible_names):
            instances = list[bytes]()
            app = ""
            async for key, info in cooperatively(view.infos.items()):
                if address in info.texts.get(field, "").split(","):
                    counts[info.status] += 1
                    app = app or info.app
                    instances.append(view.instance(key, form))
            if instances:
                parts.append(await encode_application(app, instances, form))

        if not parts:
            self._reads.require_sites(*filter(self._reads.catalog.shows, sorted(names)))
        return await encode_applications(revision, counts, parts, form)

    async def _listed_views(
        self, names: list[ServiceName] | None = None
    ) -> AsyncIterator[tuple[ServiceName, ApplicationView]]:
        """Yield an up-to-date view of each named service, or of every service."""
        if names is None:
            names = self._reads.catalog.service_names()
        async for service in cooperatively(names):
            if not is_listed(service, self._listed_namespace):
                continue
            if view := await self._view_of(service):
                yield service, view

    def _lists(self, service: ServiceName) -> bool:
        return is_listed(service, self._listed_namespace) and self._reads.catalog.shows(service)

    async def _view_of(self, service: ServiceName) -> ApplicationView | None:
        """Return a view that is at least as recent as this call, or None without instances."""
        catalog = self._reads.catalog
        omits_namespace = self._renderer.omits_namespace(service)
        cached = self._cache.application_views(self._regions, omits_namespace=omits_namespace)
        revision = catalog.service_revision(service)
        before = cached.get(service)
        if revision is None:
            return None
        if before is not None and before.revision >= revision:
            return before

        view = await self._renderer.render(service, revision, before)

        # Other tasks may have stored a newer view or removed the service meanwhile.
        latest = cached.get(service)
        is_gone = self._reads.catalog.service(service) is None
        if not is_gone and (latest is None or latest.revision < revision):
            cached[service] = view
        return view


async def _services_with(indexes: list[InstanceIndex[str]], key: str) -> list[ServiceName]:
    services: list[ServiceName] = []
    for index in indexes:
        services += [record.instance.service for record in await index.find(key)]
    return services


def _id_of(record: Record) -> list[InstanceId]:
    return [record.instance.id]
