"""Look up host lists and service names for Nacos clients, and check the clients' permissions.

All clients that may see the same hosts share one ``HostList``, which caches the encoded responses.
"""

import math
from collections.abc import Callable
from typing import Final
from weakref import WeakValueDictionary

from waypost._base.protocol.native import wire
from waypost._compat.nacos.host_finder import claimant_of
from waypost._compat.nacos.host_list import CacheBudget, HostList, HostsAcrossSites, split_site
from waypost._compat.nacos.names import NacosName, name_of, read_name
from waypost._compat.nacos.namespaces import namespace_for
from waypost._server.catalog.access.grants import may_request
from waypost._server.catalog.access.permissions import denied_lookup
from waypost._server.catalog.rows import unpack
from waypost._server.registry.auth.needs import RESOLVE
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Invalid
from waypost.model import AT_SITE, ServiceName

# The interval at which HTTP clients are asked to poll for changes. HTTP clients receive no push
# notifications, so the interval is short.
POLL_MS: Final = 3_000


class CatalogView:
    def __init__(self, reads: ReadView, wall_ms: Callable[[], int]) -> None:
        """Create the view. ``reads`` must not be filtered by permissions.

        This class checks permissions itself. A Nacos name can map to two Waypost services, one with
        a plain name and one with a hashed name, and a grant for the plain name must cover both.
        """
        self._reads = reads

        # A view that includes the other sites. Without other sites, it is `reads` itself.
        self._across = reads.across_sites()

        self._wall_ms = wall_ms
        # The lists that a subscription, a request or `_budget` still refers to.
        self._host_lists: WeakValueDictionary[object, HostList] = WeakValueDictionary()
        self._budget = CacheBudget()

    def host_list(self, name: NacosName, principal: Principal | None) -> HostList:
        """Return the host list of a service, or raise ``Denied``."""
        services = _visible_services(principal, name)
        list_class = HostList
        has_other_sites = self._across is not self._reads
        if has_other_sites:
            list_class = HostsAcrossSites
            # The name "orders.b" can also mean "orders" at site b, for which the principal needs
            # a grant for "orders".
            without_site, site = split_site(self._reads, name)
            visible_without_site = _visible_services(principal, without_site)
            if site:
                services += tuple(service + AT_SITE + site for service in visible_without_site)

        if principal is not None and not services:
            raise denied_lookup(principal.identity, name.plain or name.hashed, principal.source)

        key = name, services
        hosts = self._host_lists.get(key)
        if hosts is None:
            hosts = list_class(self._across, self._wall_ms, name, services, self._budget)
            self._host_lists[key] = hosts
        return hosts

    def sweep(self) -> None:
        """Drop the cached lists of the services without instances, if that is due."""
        self._budget.sweep(self._wall_ms())

    async def names(
        self, namespace: str | None, group: str | None, principal: Principal | None
    ) -> list[str]:
        if group == "*":
            raise Invalid("The groupName must not be a pattern. Name one group.", field="groupName")
        # Validate the namespace and the group, and apply their defaults. The name is a placeholder.
        requested = read_name(namespace_for(namespace, principal), group, "any")

        names = cooperatively(await self.all_names(principal))
        wanted = requested.namespace, requested.group
        return sorted([name.name async for name in names if (name.namespace, name.group) == wanted])

    async def all_names(self, principal: Principal | None) -> set[NacosName]:
        self._reads.admit("list")

        names = set[NacosName]()
        async for service in cooperatively(self._reads.catalog.service_names()):
            rows = self._reads.catalog.rows(service)
            if not rows:
                continue
            name = claimant_of(rows) or name_of(unpack(rows[0]).instance)
            if name and service in _visible_services(principal, name):
                names.add(name)
        return names


def page_of[T](items: list[T], number: int, size: int) -> list[T]:
    """Return one page of items. Page numbers start at 1, and 0 is treated as 1, as in Nacos."""
    if size < 0:
        raise Invalid(f"The pageSize must not be negative, but it is {size}.", field="pageSize")
    start = max(number - 1, 0) * size
    return items[start : start + size]


def page_fields(count: int, number: int, size: int) -> dict[str, object]:
    pages = math.ceil(count / max(size, 1))
    return {"totalCount": count, "pageNumber": number, "pagesAvailable": pages}


def _visible_services(principal: Principal | None, name: NacosName) -> tuple[ServiceName, ...]:
    """Return the Waypost services that a Nacos name maps to and that the principal may resolve.

    A Nacos name can map to two services, one with a plain name and one with a hashed name. A grant
    for the plain name covers both. The grant that is used is recorded in ``principal.needs``.
    """
    if principal is None or not principal.is_limited:
        return name.services
    allowed = tuple(
        service
        for service in name.services
        if may_request(principal.identity, wire.RESOLVE, service)
    )

    if name.plain in allowed:
        principal.needs.add(RESOLVE, name.plain)
        return name.services
    if allowed:
        principal.needs.add(RESOLVE, allowed[0])
    return allowed
