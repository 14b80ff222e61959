"""Build and cache the responses to Eureka's read requests.

Every 30 seconds, each client fetches either the full registry or a delta. Responses are therefore
assembled from one cached ``ApplicationView`` per service, and long computations yield to the event
loop.

Both responses contain Eureka's hash code, which counts the instances in each status across all
applications. After applying a delta, a client computes its own hash code and fetches the full
registry if the two differ. If the history is too short for a delta, the delta lists every instance
as added, and the hash code makes the client detect any deletions.

A delta is built from the catalog's history. Two kinds of instances change their status without an
entry in the history, and are added as modified:

- The status of a suspect instance depends on the other instances of its service. It is reported
  whenever any instance of that service changes.
- A traffic split can change the status of any instance. All instances of a service are reported
  until its ``ApplicationView.list_all_until_ms``.

A ``CatalogView`` depends on the client's permissions, on its namespace, and on the regions that it
asks for. Each view caches its responses, so clients should share views.
"""

from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Final, Literal

import msgspec

from waypost._base.protocol.native.commands import Deregister
from waypost._base.protocol.routing.offers import Offers
from waypost._compat.eureka.application_view import (
    WINDOW_MS,
    ApplicationView,
    Renderer,
    addresses_of,
    full_address,
)
from waypost._compat.eureka.bodies import Action, Status
from waypost._compat.eureka.encoding import (
    Form,
    compress,
    encode_application,
    encode_applications,
    with_action,
)
from waypost._compat.eureka.names import app_of
from waypost._server.catalog.access.grants import sees_one_namespace
from waypost._server.catalog.rows import Row, unpack
from waypost._server.catalog.rows import pack as pack_row
from waypost._server.catalog.tables.services import key_of
from waypost._server.registry.auth.principals import PRINCIPAL, is_allowed
from waypost._server.registry.namespaces import full_name, is_listed, short_name
from waypost._server.registry.reads.shared import SharedResponses, Version
from waypost._server.registry.views.instance_index import InstanceIndex
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively, list_cooperatively
from waypost.model import Change, ChangeKind, InstanceId, ServiceName, written_name

_ACTIONS: Final[dict[ChangeKind, Action]] = {
    "up": "ADDED",
    "changed": "MODIFIED",
    "down": "DELETED",
}

# A "full-delta" is a delta that lists every instance as added.
Listing = Literal["all", "delta", "full-delta"]
WITHOUT_NAMESPACE: Final = "/"  # The value that selects only the services that are in no namespace.

NO_REGIONS: Final = frozenset[str]()

# The maximum number of views that a selector keeps. Without a limit, each namespace that ever
# existed would leave a view.
_VIEWS_MAX: Final = 1_024

# The name with which `catalog.shows` tests whether every service is visible.
_ALL_SERVICES: Final = ""


class DeltaEntry(msgspec.Struct, frozen=True, gc=False):
    service: ServiceName
    instance_id: InstanceId
    action: Action
    # The instance's last record, encoded. Only the entries from the history have one.
    last_row: Row | None = None


async def recent_changes(
    history: Iterator[Change], views: dict[ServiceName, ApplicationView], now_ms: int
) -> list[DeltaEntry]:
    """Return one entry for each instance that has changed, or whose status may have changed."""
    # Records are stored encoded, because freeing many decoded records at once blocks the loop.
    latest: dict[tuple[ServiceName, InstanceId], DeltaEntry] = {}
    async for change in cooperatively(history):
        key = key_of(change.record)
        latest[key] = DeltaEntry(*key, _ACTIONS[change.kind], pack_row(change.record))
    entries = await list_cooperatively(latest.values())

    changed_services = {service for service, _ in latest}
    async for service, view in cooperatively(views.items()):
        lists_all = now_ms < view.list_all_until_ms
        if not lists_all and service not in changed_services:
            continue
        async for instance_id, instance in cooperatively(view.instances.items()):
            if (lists_all or instance.is_suspect) and (service, instance_id) not in latest:
                entries.append(DeltaEntry(service, instance_id, "MODIFIED"))
    return entries


def all_as_added(views: dict[ServiceName, ApplicationView]) -> Iterator[DeltaEntry]:
    """Yield every instance as added. Use this if the history is too short for a delta."""
    for service, view in views.items():
        for instance_id in view.instances:
            yield DeltaEntry(service, instance_id, "ADDED")


class NodeCaches:
    """The indexes, rendered applications and responses that all catalog views of a node share."""

    def __init__(self, unfiltered: ReadView) -> None:
        remote_sites = unfiltered.site_names[1:]  # The first name is that of the local site.
        sites = [unfiltered, *map(unfiltered.at_site, remote_sites)]
        self.by_id = [InstanceIndex(site, lambda record: [record.instance.id]) for site in sites]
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
        # The namespace that the clients omit from names, if any.
        self._default_namespace = namespace.removeprefix(WITHOUT_NAMESPACE)
        self._cache_key = object()  # The part of a cached response's key that identifies this view.

    async def encoded(self, listing: Listing, form: Form, *, gzip: bool) -> list[bytes]:
        """Return the encoded response with either the full registry or the recent changes.

        Requests at the same catalog revision share one response.
        """
        self._reads.require_providers()

        async def build() -> tuple[list[bytes], int]:
            body = await (self._all(form) if listing == "all" else self._delta(form, listing))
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

    async def _delta(self, form: Form, listing: Listing) -> list[bytes]:
        revision = self._reads.catalog.revision
        counts = Counter[Status]()
        applications: dict[ServiceName, ApplicationView] = {}
        async for service, rendered in self._listed_applications():
            applications[service] = rendered
            counts.update(rendered.counts)

        catalog = self._reads.catalog
        history = catalog.history.at_or_after(catalog.now_ms - WINDOW_MS)
        # The history is None if it does not cover the whole window.
        if history is None or listing == "full-delta":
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


class ViewSelector:
    """The catalog views for the clients that have the same permissions.

    A node has one selector that sees everything. The selector for an identity is created with that
    one as ``unfiltered``, and shares its caches, so they do not grow with the number of identities.
    """

    def __init__(self, reads: ReadView, unfiltered: ViewSelector | None = None) -> None:
        self._unfiltered = unfiltered
        self._caches: NodeCaches = NodeCaches(reads) if unfiltered is None else unfiltered._caches
        self._reads = reads.across_sites(NO_REGIONS)
        default_view = CatalogView(self._reads, self._caches, NO_REGIONS, namespace="")
        # The views that have been used, by regions and namespace.
        self._views = {(NO_REGIONS, ""): default_view}

    def view(self, regions: frozenset[str], namespace: str) -> CatalogView:
        view = self._views.get((regions, namespace))
        if view is None:
            if len(self._views) >= _VIEWS_MAX:
                self._views.clear()
            view = CatalogView(self._reads.across_sites(regions), self._caches, regions, namespace)
            self._views[regions, namespace] = view
        return view

    def most_shared_view(self, regions: frozenset[str], namespace: str) -> CatalogView:
        """Return the view from which to list all applications, preferring an unfiltered one.

        An unfiltered view is safe if the client may see every service that the view lists. Its
        responses are then shared with the clients of other identities.
        """
        if self._unfiltered is None:
            return self.view(regions, namespace)

        if self._reads.catalog.shows(_ALL_SERVICES):
            return self._unfiltered.view(regions, namespace)

        if _sees_exactly(namespace):
            # The view lists only this namespace. An empty name would make it list all services.
            return self._unfiltered.view(regions, namespace or WITHOUT_NAMESPACE)
        return self.view(regions, namespace)


def _sees_exactly(namespace: str) -> bool:
    """Return True if the current client may see all services of a namespace, and no others."""
    principal = PRINCIPAL.get()
    if principal is None:
        return False
    grants = principal.identity.grants
    return grants.namespace == namespace and sees_one_namespace(grants)
